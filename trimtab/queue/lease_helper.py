"""The worker's side of the helper process, which renews its leases while native code holds the GIL.

The helper gets one heartbeat for each renewal and nothing for each job. lease_helper_main.py is its program.
"""

import contextlib
import logging
import math
import os
import pickle
import struct
import subprocess
import sys
from pathlib import Path
from typing import Any

from redis import Redis, RedisCluster
from redis.sentinel import SentinelConnectionPool

from trimtab.queue import lease_helper_main
from trimtab.queue.protocol import Protocol

log = logging.getLogger("trimtab.queue")

EXIT_SECONDS = 5.0
"""The longest wait for a killed helper to end."""
_CODE_OPTIONS = ("credential_provider", "redis_connect_func", "ssl_context", "ssl_ocsp_context")
"""Connection options that another process cannot copy, and cannot connect without."""


class _Unsupported(Exception):
    """The helper cannot run for this program or client."""


class LeaseHelper:
    """One helper process. Where it cannot run, a warning is logged and the methods do nothing."""

    def __init__(self, protocol: Protocol, redis: str | Redis | RedisCluster, interval_seconds: float) -> None:
        self._lease_seconds = protocol.settings.lease_seconds
        self._process: subprocess.Popen[bytes] | None = None
        self._pid = os.getpid()
        self._timeout_seconds = 0.0
        try:
            client_id, pid, _ = protocol.nonce().split(b".", 2)
            policy = protocol.changed.partition("{")[2].partition("}")[0]
            setup = {
                "parent": self._pid,
                "path": list(map(str, sys.path)),
                "owner": b"%b.%b." % (client_id, pid),
                "interval_seconds": interval_seconds,
                "lease_seconds": self._lease_seconds,
                "protocol": pickle.dumps((policy, protocol.name, protocol.settings)),
                "redis": pickle.dumps(describe_client(redis)),
            }
            self._start(pickle.dumps(setup))
        except Exception as error:  # noqa: BLE001 - the worker's own thread still renews its leases
            self.close()
            self._warn(str(error))

    def _start(self, setup: bytes) -> None:
        """Start the process, and send it the setup through a pipe, because it has the Redis password."""
        program = Path(lease_helper_main.__file__ or "")
        if os.name != "posix":
            raise _Unsupported("it needs Linux or macOS")
        is_python = Path(sys.executable or "").name.lower().startswith(("python", "pypy"))
        if getattr(sys, "frozen", False) or not is_python or not program.is_file():
            raise _Unsupported("this program is frozen, zipped or embeds Python")
        # Its own session keeps Ctrl+C from it, because the worker still has jobs to finish.
        self._process = subprocess.Popen(  # noqa: S603 - our own program
            [sys.executable, str(program)],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            bufsize=0,
            start_new_session=True,
        )
        pipe: Any = self._process.stdin
        pipe.write(struct.pack(lease_helper_main.LENGTH, len(setup)) + setup)
        os.set_blocking(pipe.fileno(), False)

    def record_timeout(self, seconds: float) -> None:
        """Tell the helper of a job's timeout, if it is the longest so far."""
        if seconds > self._timeout_seconds:
            self._timeout_seconds = seconds
            self._send(is_heartbeat=False)

    def beat(self) -> None:
        """Tell the helper that the worker's own thread is renewing the leases."""
        self._send(is_heartbeat=True)

    def _send(self, *, is_heartbeat: bool) -> None:
        """Send one message without blocking, and warn once if the helper is gone."""
        process = self._process
        if process is None or process.stdin is None or self._pid != os.getpid():
            return
        if process.poll() is not None:
            if self._process is process:  # and not closed by another thread
                self._warn(f"it exited with status {process.returncode}")
            self.close()
            return
        with contextlib.suppress(OSError, ValueError):  # it has just ended, or another thread closed the pipe
            process.stdin.write(struct.pack(lease_helper_main.MESSAGE, is_heartbeat, self._timeout_seconds or math.inf))

    def _warn(self, reason: str) -> None:
        """Log that the leases depend on the worker's own thread."""
        log.warning(
            "no helper process renews leases: %s. If native code holds the GIL for over %.3g s, its job may run twice; "
            "raise lease_seconds if yours does",
            *(reason, self._lease_seconds * 2 / 3),
        )

    def close(self) -> None:
        """End the helper. In a forked child, only let go of it."""
        process, self._process = self._process, None
        if process is None:
            return
        if self._pid == os.getpid():
            process.kill()
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(EXIT_SECONDS)
        if process.stdin is not None:
            process.stdin.close()


def describe_client(redis: Any) -> tuple[Any, ...]:
    """Return plain data from which `lease_helper_main.build_client` connects to the same Redis."""
    if isinstance(redis, str):
        return "url", redis
    if isinstance(redis, RedisCluster):
        nodes: Any = redis.nodes_manager
        if nodes.address_remap is not None:
            raise _Unsupported("it cannot copy the Redis client's address_remap; pass a URL instead")
        # The cluster client installs its own callback, which calls the user's.
        options = nodes.connection_kwargs | {"redis_connect_func": redis.user_on_connect_func}
        is_tls = "SSL" in getattr(options.get("connection_class"), "__name__", "")
        addresses = [(node.host, node.port) for node in (*nodes.startup_nodes.values(), *nodes.nodes_cache.values())]
        return "cluster", addresses, _plain_options(options) | ({"ssl": True} if is_tls else {})
    pool = redis.connection_pool
    if not pool.connection_class.__module__.startswith("redis."):
        raise _Unsupported("it cannot copy the Redis client's connection_class; pass a URL instead")
    options = _plain_options(pool.connection_kwargs)
    if isinstance(pool, SentinelConnectionPool):
        sentinels = [describe_client(sentinel) for sentinel in pool.sentinel_manager.sentinels]
        return "sentinel", pool.connection_class, options, pool.service_name, sentinels
    return "server", pool.connection_class, options


def _plain_options(options: dict[str, Any]) -> dict[str, Any]:
    """Return the connection options that say where to connect and how to log in."""
    for name in _CODE_OPTIONS:
        if options.get(name) is not None:
            raise _Unsupported(f"it cannot copy the Redis client's {name}; pass a URL instead")
    names = ("host", "port", "path", "db", "username", "password", "protocol")
    return {
        name: value
        for name, value in options.items()
        if value is not None and (name in names or name.startswith("ssl"))
    }
