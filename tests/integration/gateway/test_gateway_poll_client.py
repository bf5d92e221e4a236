"""The poller's HTTP client, against a server on loopback that sends given bytes."""

import asyncio
from contextlib import closing, suppress

import pytest
import uvloop

from trimtab_gateway.pool import poll_client
from trimtab_gateway.pool.poll_client import MAX_PAGE_BYTES, NoAnswer, PageClient, PageError, PageTooLarge

OK = b"HTTP/1.1 200 OK\r\n"
PAGE = OK + b"Content-Length: 4\r\n\r\npage"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n"
REDIRECT = b"HTTP/1.1 307 Temporary Redirect\r\nLocation: /other\r\nContent-Length: 0\r\n\r\n"


def fetch_twice(reply, *, hangs_up=False):
    """Return the requests that each connection has carried."""
    connections = []

    async def handle(reader, writer):
        heads = []
        connections.append(heads)
        with closing(writer), suppress(asyncio.IncompleteReadError, asyncio.CancelledError, ConnectionError):
            while not (hangs_up and heads):
                heads.append(await reader.readuntil(b"\r\n\r\n"))
                writer.write(reply(heads[-1]))

    async def main():
        async with await asyncio.start_server(handle, "127.0.0.1", 0) as server:
            with closing(PageClient(f"127.0.0.1:{server.sockets[0].getsockname()[1]}", "/metrics")) as client:
                assert [await client.fetch("secret") for _ in range(2)] == [b"page"] * 2

    uvloop.run(main())
    return connections


@pytest.mark.parametrize(
    ("response", "hangs_up"),
    [
        pytest.param(PAGE, False, id="with a length"),
        pytest.param(CHUNKED + b"1;x\r\np\r\n3\r\nage\r\n0\r\nA: b\r\n\r\n", False, id="chunked"),
        pytest.param(b"HTTP/1.0 200 OK\r\n\r\npage", True, id="until the end"),
        pytest.param(PAGE, True, id="closed while idle"),
    ],
)
def test_a_connection_is_reused_until_the_server_closes_it(response, hangs_up):
    connections = fetch_twice(lambda _: response, hangs_up=hangs_up)
    assert len(connections) == 1 + hangs_up
    assert b"Authorization: Bearer secret\r\n" in connections[0][0]


def test_a_redirect_only_adds_a_slash_and_is_remembered():
    (heads,) = fetch_twice(lambda head: PAGE if b"/metrics/" in head else REDIRECT)
    assert [head.split()[1] for head in heads] == [b"/metrics", b"/metrics/", b"/metrics/"]


@pytest.mark.parametrize(
    ("response", "error", "message"),
    [
        pytest.param(b"HTTP/1.1 404 No\r\n\r\n", PageError, "status 404", id="missing"),
        pytest.param(REDIRECT, PageError, "status 307", id="endless redirects"),
        pytest.param(b"hello\r\n\r\n", PageError, "invalid HTTP", id="not HTTP"),
        pytest.param(OK + b"x" * 100_000, PageError, "invalid HTTP", id="endless headers"),
        pytest.param(OK + b"Content-Length: -1\r\n\r\n", PageError, "invalid HTTP", id="negative length"),
        pytest.param(PAGE[:-1], NoAnswer, "closed", id="cut off"),
        pytest.param(OK + b"Content-Length: 999999999\r\n\r\n", PageTooLarge, "MiB", id="large length"),
        pytest.param(CHUNKED + b"fffffff\r\n", PageTooLarge, "MiB", id="large chunk"),
        pytest.param(OK + b"\r\n" + bytes(MAX_PAGE_BYTES + 1), PageTooLarge, "MiB", id="large without a length"),
    ],
)
def test_a_bad_response_raises_an_error_with_its_cause(response, error, message):
    with pytest.raises(error, match=message):
        fetch_twice(lambda _: response, hangs_up=True)


def test_a_page_that_does_not_end_times_out(monkeypatch):
    monkeypatch.setattr(poll_client, "TIMEOUT_SECONDS", 0.05)
    with pytest.raises(NoAnswer, match="no answer within"):
        fetch_twice(lambda _: PAGE[:-1])
