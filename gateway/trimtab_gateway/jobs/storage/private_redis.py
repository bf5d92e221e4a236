"""The Redis that `serve --jobs` runs if it is given none."""

import asyncio
import fcntl
import os
import re
import shlex
import shutil
import subprocess
from collections import deque
from contextlib import suppress
from pathlib import Path
from tempfile import mkdtemp
from threading import Thread
from zlib import crc32

from trimtab._clock import SYSTEM_CLOCK
from trimtab_common.errors import ConfigError
from trimtab_common.state_dir import SOCKET_NAME, private_redis_url
from trimtab_gateway.jobs.storage.shared_child import AdoptedChild, start_shared_child

MEMORY_SHARE = 0.25
"""The part of the machine's memory that it may take. Rewriting its file can double that."""
LOCK_WAIT_SECONDS = 3.0
"""Time for the Redis of a gateway that was just killed to end."""
MAX_SOCKET_BYTES = 100
"""The path of a Unix socket must fit 104 bytes on macOS, and 108 on Linux."""
RESERVE_BYTES = 256 << 10
"""Disk space that is given back if another program fills the disk. It lets Redis record a few hundred deletions."""
RESERVE_CHECK_SECONDS = 0.5
KEPT_LINES = 5
"""Redis names the cause of an exit within its last few lines."""
LOG_NAME = "redis.log"
DATA_NAME = "appendonlydir"
_PROGRAMS = ("redis-server", "valkey-server")
_LINE_PREFIX = re.compile(r"^\d+:\w \d.*? [#*.-] ")
_NEWER_FORMAT = re.compile("RDB format version|Wrong signature|appenddirname")
_WRITE_FAILURE = re.compile("AOF write error|AOF for fsync error|No space left|quota exceeded")
_DAMAGE = re.compile("Bad file format|Unexpected end of file|Unknown command|Error reading the RDB")


class PrivateRedis:
    """Prepares a folder, and starts Redis on it. It has no TCP port, and syncs each write before it replies.

    Args:
        predecessor_dir: the resolved folder of the Redis of a gateway that this one replaces.

    Attributes:
        is_borrowed: whether another gateway holds the folder's lock, and runs Redis.

    Raises:
        ConfigError: Redis is not installed, or the folder cannot be used.
    """

    def __init__(self, state_dir: Path, memory_bytes: int, predecessor_dir: str = "") -> None:
        program = _find_program(_PROGRAMS)
        if program is None:
            raise ConfigError(
                "--jobs needs Redis: install redis-server or valkey-server, as with `apt install redis-server`, "
                "`brew install valkey` or `conda install -c conda-forge redis-server`, or pass --redis-url"
            )
        self._program = program
        self._memory_bytes = memory_bytes
        self._last_lines: deque[str] = deque()
        self._log_reader: Thread | None = None
        self._pipes: list[int] = []  # the lifeline and the output of the last process
        self.folder = state_dir.expanduser().absolute()
        self._socket = self.folder / SOCKET_NAME
        try:
            self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._lock = os.open(self.folder / "lock", os.O_CREAT | os.O_WRONLY, 0o600)
        except OSError as error:
            raise ConfigError(f"--state-dir {self.folder}: {error.strerror}") from error
        self.is_borrowed = str(self.folder.resolve()) == predecessor_dir
        if not self.is_borrowed:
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
        """Return Redis's URL. If the folder's path is too long for a socket, link to one below `short_folder`."""
        if not (self.is_borrowed or self._has_socket_folder()):
            self._socket.unlink(missing_ok=True)
            if len(os.fsencode(self._socket.resolve())) > MAX_SOCKET_BYTES:
                self._socket.symlink_to(Path(mkdtemp(prefix=self._socket_folder_prefix, dir=short_folder), SOCKET_NAME))
        return private_redis_url(self.folder)

    @property
    def _socket_folder_prefix(self) -> str:
        """The start of that folder's name, which differs for a copy of the state folder."""
        return f"redis-{crc32(bytes(self.folder.resolve())):08x}"

    def _has_socket_folder(self) -> bool:
        """Return whether the link of a killed gateway is still valid. Its predecessor may be using that address."""
        with suppress(OSError):
            folder = self._socket.readlink().parent
            return folder.name.startswith(self._socket_folder_prefix) and folder.lstat().st_uid == os.geteuid()
        return False

    def remove_socket_folder(self) -> None:
        """Remove any folder that `prepare_socket` has made, once Redis has ended."""
        with suppress(OSError):  # the socket is no link
            target = self._socket.readlink()
            target.unlink(missing_ok=True)
            target.parent.rmdir()

    @property
    def descriptors(self) -> list[int]:
        """What a successor passes to `adopt`."""
        return [self._lock, *self._pipes]

    async def adopt(self, descriptors: list[int]) -> AdoptedChild | None:
        """Take the predecessor's lock and process, or only the lock if it has stopped. May raise `ConfigError`."""
        self.is_borrowed = False
        if not descriptors:
            await asyncio.to_thread(self._acquire_lock)
            if self._socket.is_symlink() and not self._has_socket_folder():
                self._socket.readlink().parent.mkdir(mode=0o700)
            return None
        os.close(self._lock)
        self._lock, lifeline, output, *_ = descriptors
        self._follow(lifeline, output)
        return AdoptedChild(lifeline)

    def disown(self) -> None:
        """Leave the lock and the process to the successor that has adopted them."""
        self.is_borrowed = True
        for descriptor in self.descriptors:
            os.close(descriptor)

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
            "lazyfree-lazy-expire": "yes",  # the results of one period expire as one large hash
            "loglevel": "warning",
        }
        if os.path.isdir(self.folder / DATA_NAME):  # noqa: PTH112 - it never raises
            settings["appenddirname"] = DATA_NAME  # Redis 6.2 rejects this, and would otherwise start without the data
        with suppress(OSError):  # Redis reports a folder that it cannot use
            for unfinished_copy in self.folder.glob("temp-rewriteaof-*.aof"):
                unfinished_copy.unlink()
        self._program = _find_program(_PROGRAMS[::-1] if self._is_from_valkey() else _PROGRAMS) or self._program
        command = [self._program, *(word for name, value in settings.items() for word in (f"--{name}", str(value)))]
        reader, writer = os.pipe()  # a file would lose the message that the disk is full
        try:
            streams = {"stdin": subprocess.DEVNULL, "stdout": writer, "stderr": writer}
            process, lifeline = start_shared_child(command, [self._lock], cwd=self.folder, umask=0o077, **streams)
            self._follow(lifeline, os.dup(reader))
            return process
        finally:
            os.close(reader)
            os.close(writer)

    def _follow(self, lifeline: int, output: int) -> None:
        """Keep a process's pipes in place of the last one's, and start copying its output."""
        for pipe in self._pipes:
            os.close(pipe)
        self._pipes = [lifeline, output]
        self._last_lines = deque(maxlen=KEPT_LINES)
        arguments = (os.dup(output), self._last_lines)
        self._log_reader = Thread(target=self._copy_log, args=arguments, name="redis", daemon=True)
        self._log_reader.start()

    def _is_from_valkey(self) -> bool:
        """Return whether Valkey wrote the data, which Redis may be unable to read."""
        with suppress(OSError):
            for path in self.folder.glob(f"{DATA_NAME}/*.base.rdb"):
                with path.open("rb") as file:
                    return b"valkey" in file.read(32).lower()
        return False

    def _copy_log(self, pipe: int, last_lines: deque[str]) -> None:
        """Append a process's output to the log file until it exits, in a thread."""
        with os.fdopen(pipe, "rb") as lines:
            for line in filter(bytes.strip, lines):
                last_lines.append(_LINE_PREFIX.sub("", line.decode(errors="replace").strip()))
                with suppress(OSError), (self.folder / LOG_NAME).open("ab") as log:
                    log.write(line)

    async def explain_exit(self) -> str:
        """Return the last message of a process that has ended, and the next step if one is known."""
        if self._log_reader:
            await asyncio.to_thread(self._log_reader.join, 1.0)
        lines = list(self._last_lines)
        if not lines:
            return "It logged nothing"
        advice = await asyncio.to_thread(self.advise, "\n".join(lines))
        return f'Its last message: "{lines[-1]}". {advice}'

    def advise(self, messages: str) -> str:
        """Return the next step after an exit with these messages. The gateway itself never repairs Redis's files."""
        name = Path(self._program).name
        if _WRITE_FAILURE.search(messages):
            return f"The disk of {self.folder} is full or failing; jobs resume once you free space on it"
        is_from_valkey = self._is_from_valkey()
        is_damaged = _DAMAGE.search(messages.rpartition("\n")[2])
        if _NEWER_FORMAT.search(messages) or (is_damaged and is_from_valkey and name != "valkey-server"):
            wanted = "valkey-server" if is_from_valkey else "redis-server or valkey-server"
            return (
                f"A newer server than {self._program} wrote the data in {self.folder}, so do not repair it; "
                f"jobs resume once you install that version of {wanted}"
            )
        if is_damaged:
            path = next(self.folder.glob(f"{DATA_NAME}/appendonly*.manifest"), self.folder / "appendonly.aof")
            command = shlex.join((name.replace("server", "check-aof"), "--fix", str(path)))
            return (
                f"Its data is damaged, and is left as it is. Back up {self.folder}, and run `{command}`, "
                "which discards everything after the damage; jobs then resume"
            )
        return f"See {self.folder / LOG_NAME}"

    async def keep_reserve(self) -> None:
        """Hold `RESERVE_BYTES` of the disk while it has room, until cancelled."""
        while True:
            with suppress(OSError):  # the jobs process reports a disk that is full or broken
                await asyncio.to_thread(self.adjust_reserve)
            await asyncio.sleep(RESERVE_CHECK_SECONDS)

    def adjust_reserve(self) -> None:
        """Give the reserve up on a full disk, and restore it once that is far from full. May raise `OSError`."""
        reserve = self.folder / "reserve"
        free_bytes = shutil.disk_usage(self.folder).free
        if free_bytes < RESERVE_BYTES:
            reserve.unlink(missing_ok=True)
        elif free_bytes > 4 * RESERVE_BYTES and not reserve.exists():
            reserve.touch(0o600)
            reserve.write_bytes(os.urandom(RESERVE_BYTES))  # a file system may compress zeros


def _find_program(names: tuple[str, ...]) -> str | None:
    """Return the path of the first of these programs that is installed."""
    return next(filter(None, map(shutil.which, names)), None)
