"""The Redis that `serve --jobs` runs if it is given none."""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path

from trimtab._clock import SYSTEM_CLOCK
from trimtab_common.errors import ConfigError
from trimtab_common.state_dir import SOCKET_NAME, private_redis_url
from trimtab_gateway.child_process import start_child

MEMORY_SHARE = 0.25
"""The part of the machine's memory that it may take. Rewriting its file can double that."""
LOCK_WAIT_SECONDS = 3.0
"""Time for the Redis of a gateway that was just killed to end."""
MAX_SOCKET_BYTES = 100
"""The path of a Unix socket must fit 104 bytes on macOS, and 108 on Linux."""
LOG_NAME = "redis.log"


class PrivateRedis:
    """Prepares a folder, and starts Redis on it. It has no TCP port, and syncs each write before it replies.

    Raises:
        ConfigError: Redis is not installed, or the folder cannot be used.
    """

    def __init__(self, state_dir: Path, memory_bytes: int) -> None:
        program = shutil.which("redis-server") or shutil.which("valkey-server")
        if program is None:
            raise ConfigError(
                "--jobs needs Redis: install redis-server or valkey-server, as with `apt install redis-server`, "
                "`brew install valkey` or `conda install -c conda-forge redis-server`, or pass --redis-url"
            )
        self._program = program
        self._memory_bytes = memory_bytes
        self.folder = state_dir.expanduser().absolute()
        self._socket = self.folder / SOCKET_NAME
        try:
            self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._lock = os.open(self.folder / "lock", os.O_CREAT | os.O_WRONLY, 0o600)
        except OSError as error:
            raise ConfigError(f"--state-dir {self.folder}: {error.strerror}") from error
        self._acquire_lock()

    def _acquire_lock(self) -> None:
        """Lock the folder, because two servers would corrupt its files."""
        deadline = SYSTEM_CLOCK.monotonic() + LOCK_WAIT_SECONDS
        while SYSTEM_CLOCK.monotonic() < deadline:
            with suppress(BlockingIOError):
                return fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            SYSTEM_CLOCK.sleep(0.1)
        raise ConfigError(f"--state-dir {self.folder} is in use by another gateway or its Redis; give each its own")

    def prepare_socket(self, short_folder: Path) -> str:
        """Return Redis's URL. If the folder's path is too long for a socket, link to one in `short_folder`."""
        self._socket.unlink(missing_ok=True)
        if len(os.fsencode(self._socket.resolve())) > MAX_SOCKET_BYTES:
            self._socket.symlink_to(short_folder / SOCKET_NAME)
        return private_redis_url(self.folder)

    def start(self) -> subprocess.Popen[bytes]:
        """Start the process, which holds the lock too."""
        settings = {
            "port": 0,
            "unixsocket": self._socket.resolve(),
            "unixsocketperm": 600,
            "appendonly": "yes",
            "appendfsync": "always",
            "save": "",
            "maxmemory": int(MEMORY_SHARE * self._memory_bytes),
            "maxmemory-policy": "noeviction",
            "loglevel": "warning",
        }
        command = [self._program, *(word for name, value in settings.items() for word in (f"--{name}", str(value)))]
        with (self.folder / LOG_NAME).open("ab") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            return start_child(command, cwd=self.folder, umask=0o077, pass_fds=[self._lock], **streams)

    def read_last_message(self) -> str:
        """Return the last line of its log."""
        lines = (self.folder / LOG_NAME).read_bytes().strip().splitlines()
        return lines[-1].decode(errors="replace") if lines else "it logged nothing"
