"""Ports on loopback, reserved so that no other program takes one before its server starts, or while it restarts."""

import fcntl
import os
import random
import socket
import tempfile
from functools import cache
from itertools import cycle, islice
from pathlib import Path

from lab.process import LabError

PORTS = range(12_000, 20_000)
"""Below the ephemeral ports, from which the kernel serves outgoing connections and servers that ask for any port.

So is the bus of a Redis Cluster node, which is 10,000 above its port and cannot be moved before Redis 7.
"""

# The start is random so that a run does not get the ports that the previous one left in TIME_WAIT.
_candidates = islice(cycle(PORTS), random.randrange(len(PORTS)), None)  # noqa: S311 - not a secret


def free_port(host: str = "127.0.0.1") -> int:
    """Reserve a TCP port that is free on `host` until this process ends, and return its number.

    A process gets a port again only after it has been through all of `PORTS`.

    Raises:
        LabError: no port is free.
    """
    for port in islice(_candidates, len(PORTS)):
        if _reserve(port) and can_bind(host, port):  # in this order, or the trial could block the port's owner
            return port
    raise LabError(f"no port from {PORTS[0]} to {PORTS[-1]} is free on {host}; check that this machine has the address")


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


def _reserve(port: int) -> bool:
    """Lock the port's byte of the reservation file, and return whether no other process had."""
    try:
        fcntl.lockf(_reservation_file(), fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
    except BlockingIOError, PermissionError:
        return False
    return True


@cache
def _reservation_file() -> int:
    """Open the empty file that the user's lab processes share. It stays open, because closing it releases the locks."""
    path = Path(tempfile.gettempdir()) / f"trimtab-lab-ports-{os.getuid()}"
    return os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
