"""Controller, gateway, queue and balancer share one Redis URL, and a master fails under load."""

import asyncio
import contextlib
import threading

import pytest
import yaml
from support.daemon import PROGRAM, Daemon, environment, trimtab
from support.eventually import PATIENCE_SECONDS, eventually
from support.exporters import Exporters
from support.redis_topology import shard_of, three_shards, watched

from lab.ports import free_port
from lab.process import Process, tcp_ready
from lab.prometheus import PrometheusServer
from trimtab import AsyncRequestQueue, Balancer, QueueError, RequestQueue, UnknownRequest
from trimtab.contract import Keys

pytestmark = [pytest.mark.integration, pytest.mark.realtime]

POLICIES = ("models/a", "models/b", "models/c")
"""One in each shard; the master of the first one dies."""
PODS = (("one", "10.0.0.1"), ("two", "10.0.0.2"))
PAUSE_SECONDS = 0.02
SAID = "lab_rate 10\nlab_latency 0.1\nlab_errors 0\nlab_cpu 0.3\n"


def policy(key):
    signals = {
        name: {"query": f"max by ($by) (lab_{name}{{$selector}})"} for name in ("rate", "latency", "errors", "cpu")
    }
    namespace, _, name = key.partition("/")
    return {
        "apiVersion": "trimtab/v1",
        "kind": "LoadPolicy",
        "metadata": {"name": name, "namespace": namespace},
        "spec": {
            "interval": "1s",
            "instances": {"selector": {"service": "chat"}, "key": "pod", "endpoint": "http://{instance}"},
            "signals": signals,
            "routing": {},
            "concurrency": {"perInstance": 4, "queue": name},
        },
    }


class Load:
    """Continuous queue traffic from threaded and asyncio clients. `answered` counts results by client type."""

    def __init__(self, url):
        self.answered = {"threads": 0, "asyncio": 0}
        self.faults = []
        self._url = url
        self._stop, self._asked = threading.Event(), threading.Event()
        self._worker = threading.Thread(target=self._work)
        self._threads = [threading.Thread(target=run) for run in (self._ask, self._loop)]

    def _ended(self, error):
        self.faults.append(repr(error))

    def _work(self):
        with RequestQueue(POLICIES[0], name="a", redis=self._url, timeout_seconds=PATIENCE_SECONDS) as queue:
            queue.work(lambda job: job.payload[::-1], threads=2, stop=self._asked, signals=False)

    def _ask(self):
        with RequestQueue(POLICIES[0], name="a", redis=self._url, timeout_seconds=PATIENCE_SECONDS) as queue:
            while not self._stop.is_set():
                try:
                    assert queue.wait(queue.enqueue(b"ab"), timeout_seconds=PATIENCE_SECONDS) == b"ba"
                    self.answered["threads"] += 1
                except UnknownRequest:  # its master took it along
                    pass
                except (QueueError, AssertionError) as error:
                    self._ended(error)
                self._stop.wait(PAUSE_SECONDS)

    def _loop(self):
        async def main():
            async with AsyncRequestQueue(
                POLICIES[0], name="a", redis=self._url, timeout_seconds=PATIENCE_SECONDS
            ) as queue:
                while not self._stop.is_set():
                    try:
                        assert await queue.wait(await queue.enqueue(b"cd"), timeout_seconds=PATIENCE_SECONDS) == b"dc"
                        self.answered["asyncio"] += 1
                    except UnknownRequest:
                        pass
                    except (QueueError, AssertionError) as error:
                        self._ended(error)
                    await asyncio.sleep(PAUSE_SECONDS)

        asyncio.run(main())

    def __enter__(self):
        for thread in (self._worker, *self._threads):
            thread.start()
        return self

    def __exit__(self, *_):
        self._stop.set()
        for thread in self._threads:
            thread.join()
        self._asked.set()  # only now: the last requests are answered, too
        self._worker.join()


@contextlib.contextmanager
def daemon_of(folder, url):
    """A daemon that has published every policy, with its flags."""
    (folder / "policies").mkdir()
    for key in POLICIES:
        (folder / "policies" / f"{key.replace('/', '.')}.yaml").write_text(yaml.safe_dump(policy(key)))
    with Exporters(lab=SAID) as exporters:
        targets = [exporters.target("lab", pod, service="chat", ip=ip) for pod, ip in PODS]
        with PrometheusServer.start(folder / "prometheus", targets=targets) as prometheus:
            flags = [f"--redis-url={url}", f"--policies={folder / 'policies'}", f"--prometheus-url={prometheus.url}"]
            flags.append("--kubernetes=off")
            with Daemon(folder, *flags) as daemon:
                daemon.flags = flags
                yield daemon


@contextlib.contextmanager
def picker_of(folder, url):
    """The gateway's picker, without an Envoy before it."""
    port = free_port()
    command = [*PROGRAM, "gateway", POLICIES[0], f"--redis-url={url}", f"--listen=127.0.0.1:{port}"]
    ready = tcp_ready("127.0.0.1", port)
    process = Process.start("picker", command, log=folder / "picker.log", env=environment(), ready=ready)
    try:
        yield
    finally:
        process.stop()


@pytest.mark.parametrize(
    ("topology", "command"), [(three_shards, "status"), (watched, "plan")], ids=["cluster", "sentinel"]
)
def test_all_components_keep_working_when_a_master_dies(topology, command, tmp_path):
    assert [shard_of(Keys(key).ranking) for key in POLICIES] == [2, 0, 1]
    keys = Keys(POLICIES[0])
    with (
        topology(tmp_path / "redis") as redis,
        daemon_of(tmp_path, redis.url) as daemon,
        picker_of(tmp_path, redis.url),
        Load(redis.url) as load,
        Balancer(POLICIES[0], redis.url) as balancer,
    ):

        def published(key):
            return int(redis.client.hget(Keys(key).fence, "seq") or 0)

        def balanced(after):
            """Wait until the balancer and the gateway have the ranking. Idle clients soon stop counting each other."""
            status, picker = balancer.status(), (tmp_path / "picker.log").read_text().splitlines()
            knows = bool(picker) and picker[-1].endswith(
                'ranking fresh, requests go to 2 servers, servers from the ranking"}'
            )
            return (status.seq or 0) > after and not status.fault and knows

        eventually(lambda: all(published(key) > 2 for key in POLICIES))
        eventually(lambda: balanced(0) and min(load.answered.values()) > 10)
        redis.fail(keys.ranking)
        before = dict(load.answered)
        eventually(lambda: min(load.answered[form] - before[form] for form in before) > 10)
        seqs = {key: published(key) for key in POLICIES}
        eventually(lambda: all(published(key) > seqs[key] + 1 for key in POLICIES))
        eventually(lambda: balanced(seqs[POLICIES[0]]))
        assert load.faults == []
        assert "Traceback" not in daemon.text()
        shown = trimtab(command, *daemon.flags)
        assert (shown.returncode, shown.stderr) == (0, "")
        assert all(key in shown.stdout for key in POLICIES)
