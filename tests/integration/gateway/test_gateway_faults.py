"""Any part may die under load: requests go on, but for those in flight on a server that died."""

import threading

import pytest
import requests
from integration.balancer.balancer_lab import POLICY, RedisLab, eventually
from support.eventually import PATIENCE_SECONDS

from lab.gateway import Gateway
from lab.mocks.fleet import Fleet, free_network
from lab.ports import free_port

pytestmark = [pytest.mark.integration, pytest.mark.fault]
CLIENTS = 6
SERVER_SCRIPT = """
import sys, time
from lab.mocks.mock_server import MockServer, Reply

def respond(call):
    time.sleep(0.01)
    return Reply(b"{}")

flags = dict(flag.split("=") for flag in sys.argv[1:])
MockServer(respond, flags["--host"], int(flags["--port"]), keep_alive=True).serve_forever()
"""


class MockProgram:
    """A `MockServer` in a process of its own, so that a test can kill it with requests in flight."""

    def arguments(self, _index: int) -> list[str]:
        return ["-c", SERVER_SCRIPT]


class Load:
    """Clients that send one request after the other, and keep what each got: a status, or an error."""

    def __init__(self, url):
        self.url, self.got, self._end = url, [[] for _ in range(CLIENTS)], threading.Event()
        self._threads = [threading.Thread(target=self._client, args=(got,), daemon=True) for got in self.got]

    def _client(self, got):
        while not self._end.is_set():
            try:
                got.append(requests.post(f"{self.url}/v1/completions", json={}, timeout=PATIENCE_SECONDS).status_code)
            except requests.RequestException as error:
                got.append(repr(error))

    def more(self, count=10):
        """Wait until each client has so many more answers."""
        wanted = [len(got) + count for got in self.got]
        eventually(lambda: all(len(got) >= least for got, least in zip(self.got, wanted, strict=True)))

    def failed(self):
        """By client, what was no success."""
        return [[status for status in got if status != 200] for got in self.got]

    def __enter__(self):
        for thread in self._threads:
            thread.start()
        self.more()
        return self

    def __exit__(self, *_):
        self._end.set()
        for thread in self._threads:
            thread.join(PATIENCE_SECONDS)


@pytest.fixture
def world(tmp_path):
    """Redis, three servers as processes, and two gateways before them."""
    redis, port = RedisLab(tmp_path), free_port()
    redis.start()
    with Fleet(tmp_path, f"{free_network(port, fleets=1)}.0", port, [MockProgram()]) as fleet:
        servers = [fleet.start(f"server-{n}") for n in range(3)]
        redis.publish(1, {server.endpoint: 1 / 3 for server in servers})
        with Gateway(tmp_path / "a", POLICY, redis.url) as one, Gateway(tmp_path / "b", POLICY, redis.url) as two:
            yield redis, servers, (one, two)
    redis.stop()


@pytest.mark.realtime
def test_no_request_fails_when_pickers_and_redis_die(world):
    redis, servers, gateways = world
    with Load(gateways[0].url) as first, Load(gateways[1].url) as second:
        for break_it in (
            gateways[0].picker.pause,
            gateways[0].picker.kill,
            redis.stop,
            gateways[1].picker.kill,
            gateways[0].start_picker,  # without Redis it knows no ranking: Envoy keeps its list
            lambda: (redis.start(), redis.publish(1, {server.endpoint: 1 / 3 for server in servers})),
            gateways[1].start_picker,
        ):
            break_it()
            first.more()
            second.more()
    assert first.failed() == second.failed() == [[]] * CLIENTS


@pytest.mark.parametrize("picker", ["with the picker", "without the picker"])
def test_a_server_that_dies_fails_only_what_it_was_serving(world, picker):
    _, servers, (gateway, _) = world
    if picker == "without the picker":
        gateway.picker.kill()
    with Load(gateway.url) as load:
        servers[0].process.kill()
        load.more(30)
    assert max(map(len, load.failed())) <= 1  # a client has one request in flight
