"""The hop-by-hop headers of RFC 9110, section 7.6.1, written out so that tests do not rely on the gateway's list."""

HOP_BY_HOP = {
    "Connection": "x-hop",
    "Keep-Alive": "timeout=5",
    "Proxy-Connection": "keep-alive",
    "TE": "trailers",
    "Transfer-Encoding": "identity",
    "Upgrade": "h2c",
}
