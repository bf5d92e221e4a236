"""httpx, httpx2 and requests through a balancer, against real servers on loopback."""

import asyncio
import gc
import json
import socket
import ssl
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, closing, nullcontext, suppress

import httpx
import httpx2
import pytest
import requests
from balancer_lab import eventually
from support.eventually import PATIENCE_SECONDS
from urllib3.util import Retry

from trimtab import AsyncBalancer, Balancer
from trimtab.integrations import httpx as for_httpx
from trimtab.integrations import httpx2 as for_httpx2
from trimtab.integrations.requests import BalancedAdapter

pytestmark = pytest.mark.integration

SERVICE = "http://model-service"


@pytest.fixture(autouse=True)
def _skip_loading_certificates(monkeypatch):
    """No request here uses TLS, and loading the CA bundle for each transport would take most of the time."""
    for http in (httpx, httpx2):
        monkeypatch.setattr(http, "create_ssl_context", lambda: ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))


class Httpx:
    """Each client behind one face: `send(method, path, **options)` gives (status, body, url)."""

    http, ours = httpx, for_httpx
    error = httpx.TransportError

    def __init__(self, endpoints, timeout=PATIENCE_SECONDS, **options):
        self.balancer = Balancer("models/m", fallback=endpoints)
        transport = self.ours.BalancedTransport(self.balancer, **options)
        self.client = self.http.Client(transport=transport, base_url=SERVICE, timeout=timeout)

    def send(self, method, path, **options):
        response = self.client.request(method, path, **options)
        return response.status_code, response.content, str(response.url)

    def close(self):
        self.client.close()


class Httpx2(Httpx):
    http, ours = httpx2, for_httpx2
    error = httpx2.TransportError


class AsyncHttpx:
    http, ours = httpx, for_httpx
    error = httpx.TransportError

    def __init__(self, endpoints, timeout=PATIENCE_SECONDS, **options):
        self.balancer = AsyncBalancer("models/m", fallback=endpoints)
        self.options, self.timeout = options, timeout

    def send(self, method, path, **options):
        async def main():
            transport = self.ours.AsyncBalancedTransport(self.balancer, **self.options)
            async with self.http.AsyncClient(transport=transport, base_url=SERVICE, timeout=self.timeout) as client:
                response = await client.request(method, path, **options)
                return response.status_code, response.content, str(response.url)

        return asyncio.run(main())

    def close(self):
        pass


class AsyncHttpx2(AsyncHttpx):
    http, ours = httpx2, for_httpx2
    error = httpx2.TransportError


class Requests:
    error = requests.ConnectionError

    def __init__(self, endpoints, timeout=PATIENCE_SECONDS, **options):
        self.balancer, self.timeout = Balancer("models/m", fallback=endpoints), timeout
        self.session = requests.Session()
        self.session.mount(f"{SERVICE}/", BalancedAdapter(self.balancer, **options))

    def send(self, method, path, *, follow_redirects=False, content=None, **options):
        response = self.session.request(
            method, SERVICE + path, timeout=self.timeout, data=content, allow_redirects=follow_redirects, **options
        )
        return response.status_code, response.content, response.url

    def close(self):
        self.session.close()


@pytest.fixture(params=[Httpx, AsyncHttpx, Httpx2, AsyncHttpx2, Requests])
def connect(request):
    made = []

    def make(*endpoints, **options):
        made.append(request.param(list(endpoints), **options))
        return made[-1]

    yield make
    for client in made:
        client.close()


def failures(client):
    return {name: round(value) for name, value in client.balancer._selector.recent_failures().items()}


def test_each_request_goes_to_a_picked_endpoint(connect, models):
    one, two = models
    client = connect(one.url, two.url)

    def both_are_asked():  # one may wait for the other where a busy machine has made it look slow
        status, body, url = client.send("POST", "/ok?a=b%20c", content=b"question")
        assert (status, url) == (200, f"{SERVICE}/ok?a=b%20c")
        assert json.loads(body)["from"] in ("one", "two")
        return min(len(server.seen) for server in models) > 5

    eventually(both_are_asked)
    for server in models:
        host = server.url.removeprefix("http://")
        assert set(server.seen) == {("POST", "/ok?a=b%20c", host, b"question")}
    assert client.balancer.status().in_flight == {}


def test_a_session_stays_at_one_endpoint(connect, models):
    client = connect(*[server.url for server in models])
    for chat in range(20):
        answers = {client.send("POST", "/ok", headers={"X-Session-Id": f"chat {chat}"})[1] for _ in range(3)}
        assert len(answers) == 1
    assert all(server.seen for server in models)


def test_a_refused_request_is_retried_on_another_server(connect, models):
    one, two = models
    client = connect(one.url, two.url)
    for _ in range(60):  # until the choice has fallen on the server that refuses
        assert client.send("PUT", "/refused-by/one", content=b"question")[0] == 200
        if one.seen:
            break
    assert (len(one.seen), two.seen[-1][3], failures(client)) == (1, b"question", {one.url: 1})
    assert client.balancer.status().in_flight == {}


@pytest.mark.parametrize(
    ("path", "attempts"),
    [("/v1/chat/completions?x=1", 2), ("/v2/models/m/infer", 2), ("/api/chat", 2), ("/orders/completions", 1)],
)
def test_a_post_is_resent_after_503_only_on_a_standard_inference_route(connect, models, path, attempts):
    one, two = models
    client = connect(*(f"{model.url}/unavailable" for model in models))
    assert client.send("POST", path, content=b"x")[0] == 503
    assert len(one.seen) + len(two.seen) == attempts


@pytest.mark.parametrize(
    ("status", "options", "attempts"),
    [(429, {}, 2), (503, {}, 1), (500, {}, 1), (404, {}, 1), (429, {"retries": 0}, 1)],
)
def test_only_a_refusal_of_an_applications_post_is_retried_and_only_once(connect, models, status, options, attempts):
    one, two = models
    client = connect(one.url, two.url, f"{two.url}/third", **options)
    assert client.send("POST", f"/status/{status}", content=b"x")[0] == status
    assert len(one.seen) + len(two.seen) == attempts


def test_retries_stop_at_the_budget_when_every_server_refuses(connect, models):
    client = connect(*[server.url for server in models])
    assert {client.send("POST", "/status/429", content=b"x")[0] for _ in range(30)} == {429}
    assert 30 + 10 <= sum(len(server.seen) for server in models) <= 30 + 10 + 30 * 0.2


@pytest.mark.parametrize(("ending", "count"), [("done", 0), ("error", 1), ("invalid", 0), ("cut", 1)])
def test_a_stream_that_ends_badly_is_a_failure(connect, models, ending, count):
    one, _ = models
    client = connect(one.url)
    with pytest.raises((client.error, requests.RequestException)) if ending == "cut" else nullcontext():
        client.send("POST", f"/events/{ending}", content=b"x")
    assert (failures(client).get(one.url, 0), client.balancer.status().in_flight) == (count, {})


def test_an_endpoint_may_have_a_path_or_no_scheme(connect, models):
    one, _ = models
    connect(f"{one.url}/v1/").send("GET", "/ok?x=1")
    connect(one.url.removeprefix("http://")).send("HEAD", "/ok")
    assert [path for _, path, _, _ in one.seen] == ["/v1/ok?x=1", "/ok"]


@pytest.mark.parametrize("method", ["GET", "POST"])
def test_refused_connection_is_retried_on_another_endpoint(connect, models, refused, method):
    one, _ = models
    client = connect(refused, one.url)
    for _ in range(10):
        assert client.send(method, "/ok", content=b"x" if method == "POST" else None)[0] == 200
    assert failures(client).keys() <= {refused}
    assert client.balancer.status().in_flight == {}


def test_a_broken_connection_is_retried_when_that_is_safe(connect, models):
    one, two = models
    one.broken = True
    client = connect(one.url, two.url)
    for _ in range(12):
        assert client.send("GET", "/ok")[0] == 200
    assert len(one.seen) < len(two.seen)
    assert set(failures(client)) <= {one.url}


def test_post_is_not_retried_after_a_broken_connection(connect, models):
    one, two = models
    one.broken = two.broken = True
    client = connect(one.url, two.url)
    with pytest.raises(client.error):
        client.send("POST", "/ok", content=b"pay")
    assert len(one.seen) + len(two.seen) == 1
    assert client.balancer.status().in_flight == {}


def test_last_error_is_raised_when_every_endpoint_has_failed(connect, refused):
    client = connect(refused)
    with pytest.raises(client.error) as raised:
        client.send("GET", "/ok")
    assert "excluded" not in str(raised.value)
    assert failures(client) == {refused: 1}


def test_retries_may_be_switched_off(connect, models, refused):
    client = connect(refused, models[0].url, retries=0)
    for _ in range(50):
        try:
            client.send("GET", "/ok")
        except client.error:
            return
    pytest.fail("it never went to the endpoint that refuses")


def test_no_endpoint_raises_the_http_librarys_connection_error(connect):
    client = connect()
    with pytest.raises(client.error, match="no endpoint is known"):
        client.send("GET", "/ok")


@pytest.mark.parametrize(("status", "counted"), [(200, 0), (404, 0), (429, 1), (500, 1), (503, 1)])
def test_http_status_decides_whether_the_endpoint_is_penalized(connect, models, status, counted):
    client = connect(models[0].url)
    assert client.send("GET", f"/status/{status}")[0] == status
    assert sum(failures(client).values()) == counted
    assert client.balancer.status().in_flight == {}


@pytest.mark.parametrize("path", ["/move", "/whole/move"], ids=["to a path", "to a whole URL"])
def test_redirect_to_an_endpoint_is_rewritten_to_the_service_url(connect, models, path):
    client = connect(*[server.url for server in models])
    status, _, url = client.send("GET", path, follow_redirects=True)
    assert (status, url) == (200, f"{SERVICE}/ok")


def test_httpx_counts_a_stream_until_it_is_closed(models):
    one, _ = models
    client = Httpx([one.url])
    with client.client.stream("GET", "/stream") as response:
        chunks = response.iter_bytes()
        assert next(chunks) == b"hello"
        assert client.balancer.status().in_flight == {one.url: 1}
        one.go_on.set()
        assert b"".join(chunks) == b"world"
    assert client.balancer.status().in_flight == {}
    client.close()


@pytest.mark.parametrize(("http", "ours"), [(httpx, for_httpx), (httpx2, for_httpx2)], ids=["httpx", "httpx2"])
def test_adapter_allows_more_than_100_concurrent_streams(models, http, ours):
    balancer = Balancer("models/m", fallback=[server.url for server in models])
    options = {"base_url": SERVICE, "timeout": PATIENCE_SECONDS}

    async def main():
        async with AsyncExitStack() as stack:
            client = await stack.enter_async_context(
                http.AsyncClient(transport=ours.AsyncBalancedTransport(balancer), **options)
            )
            return [(await stack.enter_async_context(client.stream("GET", "/stream"))).status_code for _ in range(101)]

    with ExitStack() as stack:
        client = stack.enter_context(http.Client(transport=ours.BalancedTransport(balancer), **options))
        assert [stack.enter_context(client.stream("GET", "/stream")).status_code for _ in range(101)] == [200] * 101
    assert asyncio.run(main()) == [200] * 101


def test_abandoned_httpx_stream_releases_its_ticket(models):
    client = Httpx([models[0].url])
    with client.client.stream("GET", "/stream") as response:
        next(response.iter_bytes())
    assert client.balancer.status().in_flight == {}
    client.close()


def test_requests_adapter_applies_no_proxy_to_the_endpoint(models, monkeypatch):
    for name, value in {"HTTP_PROXY": "http://127.0.0.1:9", "NO_PROXY": "127.0.0.0/8"}.items():
        monkeypatch.setenv(name, value)
        monkeypatch.setenv(name.lower(), value)
    client = Requests([models[0].url])
    assert client.send("GET", "/ok")[0] == 200
    client.close()


def test_requests_counts_a_stream_until_it_is_closed(models):
    one, _ = models
    client = Requests([one.url])
    with client.session.get(f"{SERVICE}/stream", stream=True, timeout=PATIENCE_SECONDS) as response:
        assert client.balancer.status().in_flight == {one.url: 1}
        one.go_on.set()
        assert response.content == b"helloworld"
        assert client.balancer.status().in_flight == {}
    with client.session.get(f"{SERVICE}/stream", stream=True, timeout=PATIENCE_SECONDS):
        assert client.balancer.status().in_flight == {one.url: 1}
    assert client.balancer.status().in_flight == {}
    client.close()


def test_cancelled_async_httpx_request_releases_its_ticket(models):
    one, _ = models
    balancer = AsyncBalancer("models/m", fallback=[one.url])

    async def main():
        transport = for_httpx.AsyncBalancedTransport(balancer)
        async with httpx.AsyncClient(transport=transport, base_url=SERVICE, timeout=PATIENCE_SECONDS) as client:
            task = asyncio.create_task(client.get("/stream"))
            async with asyncio.timeout(PATIENCE_SECONDS):
                while not one.seen:  # noqa: ASYNC110 - a server thread fills it
                    await asyncio.sleep(0.01)
            assert balancer.status().in_flight == {one.url: 1}
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
        gc.collect()
        assert balancer.status().in_flight == {}
        assert balancer._selector.recent_failures() == {}

    asyncio.run(main())


def test_a_read_timeout_is_a_failure_and_is_not_retried(models):
    one, two = models
    client = Httpx([one.url, two.url])
    with pytest.raises(httpx.ReadTimeout):
        client.client.get("/stream", timeout=httpx.Timeout(PATIENCE_SECONDS, read=0.2))
    eventually(lambda: len(one.seen) + len(two.seen) == 1)
    assert sum(failures(client).values()) == 1
    assert client.balancer.status().in_flight == {}
    client.close()


class Fleet:
    """Fifty servers in one thread, which count their connections."""

    def __init__(self):
        self.connections, self.urls, self._ready = 0, [], threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._run()))
        self._thread.start()
        assert self._ready.wait(PATIENCE_SECONDS)

    async def _run(self):
        self._loop, self._end = asyncio.get_running_loop(), asyncio.Event()
        async with AsyncExitStack() as stack:
            for _ in range(50):
                server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
                stack.callback(server.close)
                self.urls.append(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}")
            self._ready.set()
            await self._end.wait()

    async def _serve(self, reader, writer):
        self.connections += 1
        with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionError):
            while await reader.readuntil(b"\r\n\r\n"):
                await asyncio.sleep(0.01)
                writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok")

    def stop(self):
        self._loop.call_soon_threadsafe(self._end.set)
        self._thread.join()


@pytest.fixture(scope="module")
def fleet():
    made = Fleet()
    yield made
    made.stop()


def endless(transport):
    """On a busy machine a connection may be idle for longer than it is kept."""
    transport._pools._options["limits"].keepalive_expiry = None
    return transport


@pytest.mark.parametrize("kind", [Httpx, Httpx2, Requests])
def test_threads_share_their_connections_to_fifty_servers(fleet, kind):
    before, client = fleet.connections, kind(fleet.urls)
    if kind is not Requests:
        endless(client.client._transport)
    with ThreadPoolExecutor(4) as pool:
        assert set(pool.map(lambda _: client.send("GET", "/")[0], range(400))) == {200}
    assert fleet.connections - before <= 200, "four threads and fifty servers"
    assert client.balancer.status().in_flight == {}
    client.close()


@pytest.mark.parametrize(("http", "ours"), [(httpx, for_httpx), (httpx2, for_httpx2)], ids=["httpx", "httpx2"])
def test_tasks_share_their_connections_to_fifty_servers(fleet, http, ours):
    """With more than a hundred connections in all, where the libraries' own pool closes what is idle."""
    before, balancer = fleet.connections, AsyncBalancer("models/m", fallback=fleet.urls)
    transport = endless(ours.AsyncBalancedTransport(balancer))

    async def main():
        async with http.AsyncClient(transport=transport, base_url=SERVICE, timeout=PATIENCE_SECONDS) as client:

            async def ask():
                return {(await client.get("/")).status_code for _ in range(15)}

            return await asyncio.gather(*[ask() for _ in range(110)])

    assert asyncio.run(main()) == [{200}] * 110
    assert fleet.connections - before < 825, "of 1,650 requests"
    assert balancer.status().in_flight == {}


def test_connections_to_servers_that_have_left_are_closed(models):
    one, two = models
    client = Httpx([one.url])
    client.send("GET", "/ok")
    (old,) = client.client._transport._pools.all()
    client.balancer._selector.install([(two.url, 1.0)])
    client.send("GET", "/ok")
    assert client.client._transport._pools.all() != [old]
    assert len(client.client._transport._pools.all()) == 1
    assert old._pool.connections == []
    client.close()


@pytest.fixture
def silent():
    """The address of a node that is gone: connections get no answer, for the queue of its socket is full."""
    with ExitStack() as stack:
        hole = stack.enter_context(socket.socket())
        hole.bind(("127.0.0.1", 0))
        hole.listen(0)
        for _ in range(3):
            filler = stack.enter_context(socket.socket())
            filler.setblocking(False)
            filler.connect_ex(hole.getsockname())
        yield f"http://127.0.0.1:{hole.getsockname()[1]}"


@pytest.mark.parametrize("timeout", [3600, None])
def test_connect_timeout_is_one_second_while_another_endpoint_remains(connect, models, silent, timeout):
    """It would wait for an hour, or as long as the kernel likes."""
    client = connect(silent, models[0].url, timeout=timeout)
    while not failures(client):
        assert client.send("GET", "/ok")[0] == 200
    assert set(failures(client)) == {silent}


@pytest.mark.parametrize("kind", [Httpx, Requests])
def test_only_endpoint_gets_the_callers_full_connect_timeout(silent, kind):
    client = kind([silent], timeout=1.5)
    started = time.monotonic()
    with pytest.raises(client.error):
        client.send("GET", "/ok")
    assert time.monotonic() - started >= 1.5
    client.close()


@pytest.mark.parametrize(("rule", "answered"), [(3, False), (Retry(3, status_forcelist=[503]), True)])
def test_requests_max_retries_go_to_another_endpoint(models, rule, answered):
    one, two = models
    client = Requests([one.url, two.url], max_retries=rule, retries=0)
    for _ in range(20):
        client.balancer._selector._known[two.url].failures = 5.0  # so that the first attempt goes to the other one
        client.balancer._selector._known[two.url].failures_at = time.monotonic()
        client.balancer._selector._known[one.url].failures = 0.0
        one.seen.clear()
        two.seen.clear()
        status, _, _ = client.send("GET", f"/refused-by/{one.name}")
        assert [len(one.seen), len(two.seen)] == ([1, 1] if answered else [1, 0])
        assert status == (200 if answered else 503)
    assert client.balancer.status().in_flight == {}
    client.close()


def test_requests_adapter_stops_when_max_retries_is_exhausted(models):
    client = Requests([server.url for server in models], max_retries=Retry(2, status_forcelist=[503]))
    with pytest.raises(requests.exceptions.RetryError, match="too many 503"):
        client.send("GET", "/status/503")
    assert sum(len(server.seen) for server in models) == 3
    assert client.balancer.status().in_flight == {}
    client.close()


def test_full_connection_pool_does_not_penalize_the_endpoint(models):
    """The limit is the caller's own."""
    balancer = Balancer("models/m", fallback=[models[0].url])
    limited = httpx.HTTPTransport(limits=httpx.Limits(max_connections=1))
    with (
        httpx.Client(
            transport=for_httpx.BalancedTransport(balancer, limited), base_url=SERVICE, timeout=PATIENCE_SECONDS
        ) as client,
        client.stream("GET", "/stream"),
        pytest.raises(httpx.PoolTimeout),
    ):
        client.get("/ok", timeout=0.1)
    assert balancer._selector.recent_failures() == balancer.status().in_flight == {}


@pytest.mark.parametrize(("http", "ours"), [(httpx, for_httpx), (httpx2, for_httpx2)], ids=["httpx", "httpx2"])
def test_client_disconnect_leaves_nothing_in_flight(models, http, ours):
    """When a client disconnects, a web framework drops the body's generator without closing the response."""
    balancer = AsyncBalancer("models/m", fallback=[models[0].url])

    async def page(client):
        response = await client.send(client.build_request("GET", "/stream"), stream=True)
        body = response.aiter_raw()
        assert await anext(body) == b"hello"
        assert sum(balancer.status().in_flight.values()) == 1

    async def main():
        async with http.AsyncClient(
            transport=ours.AsyncBalancedTransport(balancer), base_url=SERVICE, timeout=PATIENCE_SECONDS
        ) as client:
            await page(client)
            gc.collect()
            async with asyncio.timeout(PATIENCE_SECONDS):
                while balancer.status().in_flight:  # noqa: ASYNC110 - the loop ends the generator in its own time
                    await asyncio.sleep(0.01)

    asyncio.run(main())
    assert balancer._selector.recent_failures() == {}
