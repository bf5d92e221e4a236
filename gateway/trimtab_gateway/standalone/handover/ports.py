"""Claims the addresses of `serve`. They are bound with `SO_REUSEPORT`, so these checks keep a second gateway out."""

import errno
import socket
import sys
from typing import NamedTuple

from trimtab_common.errors import ConfigError, TrimtabError
from trimtab_gateway.grpc.listener import bind_sockets
from trimtab_gateway.server import ListenError
from trimtab_gateway.standalone.handover.protocol import Predecessor, find_predecessor
from trimtab_gateway.standalone.urls import Address

CAN_REPLACE = sys.platform == "linux"
"""Other systems have no abstract sockets, and Envoy does not share a port there."""
_SUGGEST_REPLACE = "pass --replace to take over from a running `trimtab serve`, or "
_NOT_REPLACEABLE = (
    "--replace found no running `trimtab serve` with the same --listen, so stop the program that has the port, or "
)


class PortClaim(NamedTuple):
    """The right to listen on an address.

    Attributes:
        address: the IP address and port that Envoy is to bind.
        control: where a successor connects; None unless `CAN_REPLACE`.
        predecessor: the gateway that still listens there, if any.
    """

    address: Address
    control: socket.socket | None
    predecessor: Predecessor | None = None


def claim_port(listen: Address, *, replace: bool) -> PortClaim:
    """Claim the address of `--listen`, where port 0 stands for a free one. Raise `TrimtabError` if that fails."""
    if replace and not CAN_REPLACE:
        raise ConfigError("--replace needs Linux; stop the running gateway, and start this one without it")
    try:
        family, *_, resolved = min(socket.getaddrinfo(listen.host, listen.port, type=socket.SOCK_STREAM))
        address = Address(str(resolved[0]), listen.port)
        if replace and (predecessor := find_predecessor(_control_name(address))):
            return PortClaim(address, predecessor.control, predecessor)
        with socket.socket(family) as trial:
            trial.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            trial.bind(resolved)
            address = Address(*trial.getsockname()[:2])
        control = _bind_control(address) if CAN_REPLACE else None
    except OSError as error:
        remedy = ""
        if error.errno == errno.EADDRINUSE and CAN_REPLACE:
            remedy = _NOT_REPLACEABLE if replace else _SUGGEST_REPLACE
        cause = ListenError(str(listen), error)
        raise TrimtabError(f"--listen {listen}: {cause}; {remedy}choose another address with --listen") from error
    return PortClaim(address, control)


def bind_metrics(address: str, predecessor: Predecessor | None) -> socket.socket:
    """Listen on HOST:PORT, which only the predecessor may be using. May raise `ListenError`."""
    host, _, digits = address.rpartition(":")
    host = host.strip("[]")
    port = int(digits)
    try:
        if predecessor is None or predecessor.offer.metrics_port != port:
            for trial in bind_sockets(host, port):
                with trial:
                    port = trial.getsockname()[1]
        listener, *unused_sockets = bind_sockets(host, port, reuse_port=CAN_REPLACE)
    except OSError as error:
        raise ListenError(address, error) from error
    for unused in unused_sockets:
        unused.close()
    return listener


def _control_name(address: Address) -> str:
    """Return the name of an abstract socket. Like a port, it belongs to a network namespace and leaves no file."""
    return f"\0trimtab-serve/{address}"


def _bind_control(address: Address) -> socket.socket:
    """Listen for successors. This fails for the second of two gateways that start at the same time."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as control:
        control.bind(_control_name(address))
        control.listen()
        return control.dup()
