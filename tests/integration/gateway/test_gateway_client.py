"""The gateway's HTTP client, against a server on loopback that sends given bytes."""

import asyncio
from contextlib import closing, suppress

import pytest
import uvloop

from trimtab_gateway.pool.client import MAX_BODY_BYTES, ClientError, NoAnswer, Page, TooLarge
from trimtab_gateway.pool.upstream import Upstream

OK = b"HTTP/1.1 200 OK\r\n"
PAGE = OK + b"Content-Length: 4\r\n\r\npage"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n"
LARGE = bytes(MAX_BODY_BYTES + 1)
REDIRECT = b"HTTP/1.1 307 Temporary Redirect\r\nLocation: /other\r\nContent-Length: 0\r\n\r\n"


def fetch_twice(reply, *, hangs_up=False, seconds=30):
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
            with closing(
                Page(Upstream(f"127.0.0.1:{server.sockets[0].getsockname()[1]}"), "/metrics", seconds)
            ) as client:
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
        pytest.param(b"HTTP/1.1 404 No\r\n\r\n", ClientError, "status 404", id="missing"),
        pytest.param(REDIRECT, ClientError, "status 307", id="endless redirects"),
        pytest.param(b"hello\r\n\r\n", ClientError, "invalid HTTP", id="not HTTP"),
        pytest.param(OK + b"x" * 100_000, ClientError, "invalid HTTP", id="endless headers"),
        pytest.param(OK + b"Content-Length: -1\r\n\r\n", ClientError, "invalid HTTP", id="negative length"),
        pytest.param(PAGE[:-1], NoAnswer, "closed", id="cut off"),
        pytest.param(OK + b"Content-Length: 999999999\r\n\r\n" + LARGE, TooLarge, "MiB", id="large length"),
        pytest.param(CHUNKED + b"fffffff\r\n" + LARGE, TooLarge, "MiB", id="large chunk"),
        pytest.param(OK + b"\r\n" + LARGE, TooLarge, "MiB", id="large without a length"),
    ],
)
def test_a_bad_response_raises_an_error_with_its_cause(response, error, message):
    with pytest.raises(error, match=message):
        fetch_twice(lambda _: response, hangs_up=True)


def test_a_page_that_does_not_end_times_out():
    with pytest.raises(NoAnswer, match="no answer within"):
        fetch_twice(lambda _: PAGE[:-1], seconds=0.05)
