"""Load-balancing transports for httpx. They need `pip install trimtab[httpx]`.

    client = httpx.Client(transport=BalancedTransport(balancer), base_url="http://model-service")

The URL's host only names the service. The endpoint's scheme, host, port and path replace it, also in the Host header. A
request counts as in flight until its response is closed, so a stream counts until its last token.
"""

import httpx

from trimtab.integrations import transport


class _Body(transport.Body, httpx.SyncByteStream):
    """The ticket-releasing response body as an httpx stream."""


class _AsyncBody(transport.AsyncBody, httpx.AsyncByteStream):
    """The ticket-releasing response body as an async httpx stream."""


class BalancedTransport(transport.Transport, httpx.BaseTransport):
    """A load-balancing transport for `httpx.Client`. See `transport.Transport` for the arguments."""

    http = httpx
    body = _Body


class AsyncBalancedTransport(transport.AsyncTransport, httpx.AsyncBaseTransport):
    """A load-balancing transport for `httpx.AsyncClient`. See `transport.Transport` for the arguments."""

    http = httpx
    body = _AsyncBody
