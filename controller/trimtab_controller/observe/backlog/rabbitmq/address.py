"""Parse the URL of a management API. No error quotes the URL, which contains a password."""

from base64 import b64encode
from dataclasses import dataclass, field
from typing import Self
from urllib.parse import SplitResult, unquote, unquote_to_bytes, urlsplit

from trimtab_common.policy.address import is_amqp_url
from trimtab_common.policy.base import MANAGEMENT_URL_FORMAT


@dataclass(frozen=True, slots=True)
class Address:
    """Where a management API is, and how to log in.

    Args:
        origin: the scheme, host and port.
        authorization: the value of that HTTP header.
    """

    origin: str
    vhost: str
    authorization: str = field(repr=False)

    @property
    def uses_tls(self) -> bool:
        """Whether the connection is encrypted."""
        return self.origin.startswith("https:")

    @classmethod
    def parse(cls, url: str) -> Self:
        """Parse a URL whose path is the virtual host, as in an AMQP URL. Raises `ValueError`."""
        if is_amqp_url(url):
            raise ValueError(f"it holds an AMQP URL; give that of the management API, as in {MANAGEMENT_URL_FORMAT}")
        parts = _split(url)
        if parts is None:
            raise ValueError(f"expected {MANAGEMENT_URL_FORMAT}, with special characters percent-encoded")
        userinfo, _, host = parts.netloc.rpartition("@")
        authorization = f"Basic {b64encode(unquote_to_bytes(userinfo)).decode()}"
        return cls(f"{parts.scheme}://{host}", unquote(parts.path[1:]) or "/", authorization)


def _split(url: str) -> SplitResult | None:
    """Return the parts of an HTTP URL with credentials; None if it is invalid."""
    try:
        parts = urlsplit(url)
        has_host = bool(parts.hostname) and parts.port != 0
    except ValueError:
        return None
    # An unescaped `/`, `?` or `#` in the password ends the host early, and pieces of it would pass for the address.
    is_ambiguous = "@" in parts.path or bool(parts.query or parts.fragment) or not url.isprintable()
    is_complete = parts.scheme in {"http", "https"} and has_host and parts.password is not None
    return parts if is_complete and not is_ambiguous else None
