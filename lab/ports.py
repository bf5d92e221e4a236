"""Free ports on loopback, handed out so that no other program gets them before their server starts."""

from __future__ import annotations

import socket


def free_port(host: str = "127.0.0.1") -> int:
    """Reserve a TCP port on `host` for about a minute, and return its number.

    A connection is opened and closed from the listening side, which leaves the port in TIME_WAIT. The kernel does not
    assign such a port as an ephemeral one, but a server with SO_REUSEADDR can bind it explicitly.
    """
    with socket.socket() as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((host, 0))
        listener.listen(1)
        address = listener.getsockname()
        with socket.create_connection(address, timeout=5) as client:
            accepted, _ = listener.accept()
            accepted.close()
            client.recv(1)  # wait for the close, so that TIME_WAIT is on the listener's side
    return int(address[1])


def can_bind(host: str, port: int) -> bool:
    """Return whether a server could listen on this address and port now."""
    with socket.socket() as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            listener.bind((host, port))
            listener.listen(1)
        except OSError:
            return False
    return True
