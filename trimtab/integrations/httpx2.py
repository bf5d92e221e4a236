"""Load-balancing transports for httpx2. They need `pip install trimtab[httpx2]`.

    client = httpx2.Client(transport=BalancedTransport(balancer), base_url="http://model-service")

The URL's host only names the service. The endpoint's scheme, host, port and path replace it, also in the Host header. A
request counts as in flight until its response is closed, so a stream counts until its last token.
"""

import httpx2

from trimtab.integrations import transport


class _Body(transport.Body, httpx2.SyncByteStream):
    """The ticket-releasing response body as an httpx2 stream."""


class _AsyncBody(transport.AsyncBody, httpx2.AsyncByteStream):
    """The ticket-releasing response body as an async httpx2 stream."""


class BalancedTransport(transport.Transport, httpx2.BaseTransport):
    """A load-balancing transport for `httpx2.Client`. See `transport.Transport` for the arguments."""

    http = httpx2
    body = _Body


class AsyncBalancedTransport(transport.AsyncTransport, httpx2.AsyncBaseTransport):
    """A load-balancing transport for `httpx2.AsyncClient`. See `transport.Transport` for the arguments."""

    http = httpx2
    body = _AsyncBody
