"""Finds the response bytes that Envoy has written, but that the kernel has not yet delivered.

They are lost if Envoy exits and the client then sends anything, as an HTTP/2 client does while it reads.
"""

from contextlib import suppress
from pathlib import Path

STALL_SECONDS = 60.0
"""The longest pause of a client that is waited for. More lets an abandoned download delay a stop for longer."""


class SendQueues:
    """The kernel's send queues of the clients' connections."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._last_bytes = 0
        self._changed_at = 0.0

    def poll(self, pid: int, now: float) -> int:
        """Return the bytes that are queued for a process's clients, or 0 if all of those have stalled."""
        queued_bytes = _read_queued_bytes(pid, self._port)
        if queued_bytes != self._last_bytes:
            self._last_bytes = queued_bytes
            self._changed_at = now
        return queued_bytes if now - self._changed_at < STALL_SECONDS else 0


def _read_queued_bytes(pid: int, port: int) -> int:
    """Sum the unacknowledged bytes of a process's sockets on a port, which a successor may share. Needs Linux."""
    bytes_by_socket: dict[str, int] = {}
    for table in ("tcp", "tcp6"):
        with suppress(OSError):
            for line in Path(f"/proc/{pid}/net/{table}").read_text(encoding="ascii").splitlines()[1:]:
                _, local_address, _, _, queues, _, _, _, _, inode, *_ = line.split()
                if local_address.endswith(f":{port:04X}"):
                    bytes_by_socket[f"socket:[{inode}]"] = int(queues.partition(":")[0], 16)
    total = 0
    with suppress(OSError):
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(OSError):  # it has just been closed
                total += bytes_by_socket.get(descriptor.readlink().name, 0)
    return total
