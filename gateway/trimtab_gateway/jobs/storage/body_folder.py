"""The files that hold large bodies. Each call to the file system runs in a thread, and may raise `OSError`."""

from __future__ import annotations

import asyncio
import fcntl
import os
import re
import secrets
from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote, unquote

from trimtab_gateway.jobs.formats import BodyFile

FOLDER_NAME = "bodies"
LOCK_NAME = "bodies.lock"
CHUNK_BYTES = 1 << 20
"""What a download holds in memory. Smaller chunks need more switches between threads."""
MAX_NAME_BYTES = 255
_NAME = re.compile(r"([0-9a-f]{8}),([^,/]*),([^,/]+),([0-9a-f]{16})")


class Owner(NamedTuple):
    """What a file belongs to: a job of a policy's queue, or a Redis key if the policy is empty."""

    policy: str
    id: str


def new_name(database_id: str, owner: Owner) -> str:
    """Return a unique file name. It includes the owner, so that a file left by a crash can be traced."""
    return ",".join((database_id, *(quote(part, safe="@:{}") for part in owner), secrets.token_hex(8)))


def can_name(owner: Owner) -> bool:
    """Return whether an owner fits into a file name."""
    return len(new_name("0" * 8, owner)) <= MAX_NAME_BYTES


def parse_name(name: str) -> tuple[str, Owner] | None:
    """Return the arguments of `new_name`, or None for a file that it did not name."""
    match = _NAME.fullmatch(name)
    return (match[1], Owner(unquote(match[2]), unquote(match[3]))) if match else None


class BodyFolder:
    """Writes, reads and deletes the files. None is changed once Redis refers to it, so none needs a temporary name."""

    def __init__(self, state_dir: str) -> None:
        self.path = Path(state_dir) / FOLDER_NAME
        self._lock: int | None = None

    async def join(self) -> list[str] | None:
        """Register this process as a writer until it ends. Return all files' names, or None if it is not alone."""
        return await asyncio.to_thread(self._join)

    def _join(self) -> list[str] | None:
        """Do the blocking part of `join`. Each writer holds a shared lock, which only a lone one can upgrade."""
        if self._lock is None:
            self._lock = os.open(self.path.with_name(LOCK_NAME), os.O_CREAT | os.O_RDWR, 0o600)
        try:
            fcntl.lockf(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return [path.name for path in self.path.iterdir()]
        except BlockingIOError:
            return None
        except FileNotFoundError:
            return []
        finally:
            fcntl.lockf(self._lock, fcntl.LOCK_SH)

    async def write(self, name: str, data: bytes, offset: int, *, is_last: bool) -> None:
        """Write a part of a file. After the last part, the file and its name survive a power failure."""
        writing = asyncio.create_task(asyncio.to_thread(self._write, name, data, offset, is_last=is_last))
        try:
            await asyncio.shield(writing)
        except asyncio.CancelledError:  # or the thread could create the file after its deletion
            await asyncio.gather(writing, return_exceptions=True)
            raise

    def _write(self, name: str, data: bytes, offset: int, *, is_last: bool) -> None:
        """Do the blocking part of `write`."""
        if not self.path.is_dir():
            self.path.mkdir(mode=0o700, exist_ok=True)
            _sync_folder(self.path.parent)
        try:
            with os.fdopen(os.open(self.path / name, os.O_CREAT | os.O_WRONLY, 0o600), "wb") as file:
                file.seek(offset)
                file.write(data)
                if is_last:
                    file.flush()
                    os.fsync(file.fileno())
                    _sync_folder(self.path)
        except OSError:
            self._delete([name])  # Redis may need the space
            raise

    async def read(self, file: BodyFile, chunk_bytes: int = CHUNK_BYTES) -> AsyncIterator[bytes]:
        """Yield a file's content, to its end even if it is deleted meanwhile."""
        with await asyncio.to_thread((self.path / Path(file.name).name).open, "rb") as stream:
            if os.fstat(stream.fileno()).st_size != file.size:
                raise FileNotFoundError(file.name)
            for _ in range(0, file.size, chunk_bytes):
                yield await asyncio.to_thread(stream.read, chunk_bytes)

    async def delete(self, names: Iterable[str]) -> None:
        """Delete those of these files that exist."""
        await asyncio.to_thread(self._delete, names)

    def _delete(self, names: Iterable[str]) -> None:
        """Do the blocking part of `delete`."""
        for name in names:
            (self.path / name).unlink(missing_ok=True)


def _sync_folder(folder: Path) -> None:
    """Make the names in a folder durable."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
