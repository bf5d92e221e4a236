"""The headers that describe one connection, which a proxy must neither forward nor store (RFC 9110, section 7.6.1)."""

HOP_BY_HOP_HEADERS = ("connection", "keep-alive", "proxy-connection", "te", "transfer-encoding", "upgrade")
HOP_BY_HOP_PATTERN = "|".join(HOP_BY_HOP_HEADERS)
"""The same names, as alternatives for a regular expression."""
