"""TLS connections to Redis nodes that a cluster or a Sentinel names by IP address.

Certificates usually list host names only. Such a node must present a certificate that is valid for a host in the
user's URL or for its own address. Every attempt is a full handshake with redis-py's normal verification.
"""

import ipaddress
import socket
import ssl
from collections.abc import Mapping, Sequence
from typing import Any

import redis
import redis.asyncio

type Address = tuple[str, int]


class CertificateNames:
    """The names that a node's certificate may be verified against, given the addresses in a URL."""

    def __init__(self, url_addresses: Sequence[Address]) -> None:
        self._url_addresses = tuple(url_addresses)
        self._last_verified = ""

    def candidates(self, host: str, port: int) -> list[str]:
        """Return the acceptable names for a node, the most likely one first."""
        if (host, port) in self._url_addresses or not _is_ip_address(host):
            return [host]
        names = dict.fromkeys([*(name for name, _ in self._url_addresses), host])
        return sorted(names, key=lambda name: name != self._last_verified)

    def remember(self, name: str) -> None:
        """Try this name first from now on, to avoid repeating a handshake that fails."""
        self._last_verified = name


class TlsConnection(redis.SSLConnection):
    """A connection that verifies the server's certificate against each acceptable name in turn."""

    def __init__(self, *, certificate_names: CertificateNames, **options: Any) -> None:
        super().__init__(**options)
        self._certificate_names = certificate_names
        self._server_name = ""

    def _connect(self) -> Any:
        """Connect, trying each acceptable certificate name. Raise the first verification error if none matches."""
        errors: list[ssl.SSLCertVerificationError] = []
        names = self._certificate_names.candidates(self.host, self.port)
        for name in names:
            self._server_name = name
            try:
                connected = super()._connect()  # type: ignore[no-untyped-call]
            except ssl.SSLCertVerificationError as error:
                errors.append(error)
                continue
            if len(names) > 1:
                self._certificate_names.remember(name)
            return connected
        raise errors[0]

    def _wrap_socket_with_ssl(self, sock: socket.socket) -> Any:
        """Perform the TLS handshake, verifying the certificate against the name that is being tried."""
        # redis-py has no option for the server name: it uses `host`, which is no longer needed to connect.
        address = self.host
        self.host = self._server_name
        try:
            return super()._wrap_socket_with_ssl(sock)  # type: ignore[no-untyped-call]
        finally:
            self.host = address


class AsyncTlsConnection(redis.asyncio.SSLConnection):
    """The asyncio counterpart of `TlsConnection`."""

    def __init__(self, *, certificate_names: CertificateNames, **options: Any) -> None:
        super().__init__(**options)
        self._certificate_names = certificate_names
        self._server_name = ""

    async def _connect(self) -> None:
        """Connect, trying each acceptable certificate name. Raise the first verification error if none matches."""
        errors: list[ssl.SSLCertVerificationError] = []
        names = self._certificate_names.candidates(self.host, self.port)
        for name in names:
            self._server_name = name
            try:
                await super()._connect()  # type: ignore[no-untyped-call]
            except ssl.SSLCertVerificationError as error:
                errors.append(error)
                continue
            if len(names) > 1:
                self._certificate_names.remember(name)
            return
        raise errors[0]

    def _connection_arguments(self) -> Mapping[str, Any]:
        """Return the arguments for `asyncio.open_connection`, with the TLS server name that is being tried."""
        return {**super()._connection_arguments(), "server_hostname": self._server_name}


def verify_against(pool: Any, names: CertificateNames) -> None:
    """Make a new pool's TLS connections accept these names. Leave a pool without TLS unchanged."""
    if pool.connection_class is redis.SSLConnection:
        pool.connection_class = TlsConnection
    elif pool.connection_class is redis.asyncio.SSLConnection:
        pool.connection_class = AsyncTlsConnection
    else:
        return
    pool.connection_kwargs["certificate_names"] = names


def _is_ip_address(host: str) -> bool:
    """Return whether `host` is an IPv4 or IPv6 address rather than a name."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
