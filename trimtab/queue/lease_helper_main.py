"""The helper process, which renews a worker's leases while the worker is alive but sends no heartbeats.

It finds those leases in Redis by the prefix of their nonce. Until it is needed it imports only the standard library,
which keeps it small and quick to start. lease_helper.py is the worker's side.
"""
# ruff: noqa: PLC0415 - late imports keep an idle helper small

import math
import os
import pickle
import select
import signal
import struct
import sys
import time

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

LENGTH = "<I"
"""The `struct` format of the setup's length in bytes."""
MESSAGE = "<?d"
"""Whether it is a heartbeat, and the longest timeout of the worker's jobs."""
PARENT_CHECK_SECONDS = 1.0
"""Interval for noticing the worker's death when its forked children keep the pipe open."""
LATE_HEARTBEAT = 1.2
"""Renewal intervals without a heartbeat after which the helper renews. More leave it less time to connect."""
SHORT_LEASE_SECONDS = 5.0
"""Below this lease time, the helper loads redis-py at once, because a lease could expire while it loads."""
LIST_LEASES = b"return {redis.call('TIME')[1], redis.call('ZRANGE', ARGV[1], 0, -1)}"


def main() -> None:
    """Read the setup, then watch the heartbeats until the worker dies."""
    for number in (signal.SIGTERM, signal.SIGINT):  # systemd signals every process, and the worker finishes its jobs
        signal.signal(number, signal.SIG_IGN)
    (length,) = struct.unpack(LENGTH, _read(struct.calcsize(LENGTH)))
    setup = pickle.loads(_read(length))  # noqa: S301 - from the parent process
    sys.path[:] = setup["path"]
    interval = setup["interval_seconds"]
    renewer = _Renewer(setup) if setup["lease_seconds"] < SHORT_LEASE_SECONDS else None
    heartbeat_at = time.monotonic()
    renew_at = heartbeat_at + interval * LATE_HEARTBEAT
    timeout_seconds = math.inf
    while os.getppid() == setup["parent"]:
        now = time.monotonic()
        if select.select([0], [], [], min(PARENT_CHECK_SECONDS, max(0.0, renew_at - now)))[0]:
            is_heartbeat, timeout_seconds = struct.unpack(MESSAGE, _read(struct.calcsize(MESSAGE)))
            if is_heartbeat:
                heartbeat_at = time.monotonic()
                renew_at = heartbeat_at + interval * LATE_HEARTBEAT
        elif now >= renew_at and _is_stopped(setup["parent"]):
            renew_at = now + interval
        elif now >= renew_at:
            renewer = renewer or _Renewer(setup)
            stalled_seconds = now - heartbeat_at - interval  # at least: the worker ran until its next heartbeat was due
            is_renewed = renewer.renew(timeout_seconds if stalled_seconds >= timeout_seconds else math.inf)
            renew_at = now + (interval if is_renewed else interval / 10)


def _read(count: int) -> bytes:
    """Read exactly `count` bytes from the worker, or exit if it has closed the pipe."""
    data = b""
    while len(data) < count:
        data += os.read(0, count - len(data)) or sys.exit()
    return data


def _is_stopped(pid: int) -> bool:
    """Return whether a process is suspended by a signal or a debugger, in which case its leases should expire."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:  # noqa: PTH123 - pathlib is slow to import
            state = file.read().rpartition(b")")[2]
    except OSError:
        import subprocess  # macOS has no /proc

        command = ["/bin/ps", "-o", "state=", "-p", str(pid)]
        ps = subprocess.run(command, capture_output=True, check=False, timeout=5)  # noqa: S603 - a fixed command
        state = ps.stdout
    return state.strip()[:1] in (b"T", b"t")


class _Renewer:
    """The helper's connection to the worker's queue."""

    def __init__(self, setup: dict[str, Any]) -> None:
        import hashlib

        from trimtab.queue import protocol, transport

        self._wire = protocol
        self._transport = transport
        self._protocol = protocol.Protocol(*pickle.loads(setup["protocol"]))  # noqa: S301 - from the parent process
        self._client = pickle.loads(setup["redis"])  # noqa: S301 - from the parent process
        self._owner = setup["owner"]
        self._call_seconds = min(transport.CALL_SECONDS, setup["interval_seconds"])
        sha = hashlib.sha1(LIST_LEASES, usedforsecurity=False).hexdigest().encode()
        self._list_leases = protocol.Script("list_leases", LIST_LEASES, sha)
        self._link: Any = None
        self._is_failing = False

    def renew(self, timeout_seconds: float) -> bool:
        """Renew the worker's leases that are younger than the timeout. Return whether Redis answered."""
        try:
            self._renew(timeout_seconds)
        except Exception as error:  # noqa: BLE001 - the worker depends on this process
            if not self._is_failing:
                sys.stderr.write(f"trimtab: leases not renewed by the helper process, trying again: {error}\n")
            self._is_failing = True
        else:
            self._is_failing = False
        return not self._is_failing

    def _renew(self, timeout_seconds: float) -> None:
        """Make one attempt to renew the leases, or to fail a job that has timed out."""
        from trimtab.queue.job import Job

        wire, protocol = self._wire, self._protocol
        if self._link is None:
            client = build_client(self._client, self._call_seconds)
            self._link = self._transport.connect(client, protocol.all_keys, self._call_seconds)
        now, leases = self._link.evaluate(self._list_leases, [protocol.keys.leases.encode()])
        jobs = [Job(lease, b"") for lease in leases if lease.partition(b":")[2].startswith(self._owner)]
        live = [job.key for job in jobs if int(now) - job.started_at < timeout_seconds]
        for first in range(0, len(live), wire.MAX_BATCH):
            self._link.evaluate(wire.script("renew"), [protocol.lease_ms, *live[first : first + wire.MAX_BATCH]])
        # Of several jobs, any may be the one that hangs. Their leases expire, and the queue then isolates the cause.
        if len(jobs) == 1 and not live:
            failure = protocol.failure(jobs[0], f"timed out after {timeout_seconds:g} s", True, None)
            self._link.evaluate(wire.script("next"), protocol.next(0, [failure]))


def build_client(description: tuple[Any, ...], call_seconds: float) -> Any:
    """Return the URL or a new client for what `lease_helper.describe_client` returned."""
    from redis import ConnectionPool, Redis, RedisCluster, Sentinel
    from redis.cluster import ClusterNode

    timeouts = {"socket_timeout": call_seconds, "socket_connect_timeout": call_seconds}
    kind, target, *rest = description
    if kind == "url":
        return target
    options = rest[0] | timeouts
    if kind == "cluster":
        # redis-py has no type annotations for ClusterNode.
        nodes = [ClusterNode(host, port) for host, port in target]  # type: ignore[no-untyped-call]
        return RedisCluster(startup_nodes=nodes, **options)
    if kind == "sentinel":
        manager = Sentinel([])
        manager.sentinels = [build_client(sentinel, call_seconds) for sentinel in rest[2]]
        return manager.master_for(rest[1], connection_class=target, **options)
    return Redis(connection_pool=ConnectionPool(connection_class=target, **options))


if __name__ == "__main__":
    main()
