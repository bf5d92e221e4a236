"""The files that hold large bodies. Each call to the file system runs in a thread, and may raise `OSError`."""

import asyncio
import fcntl
import logging
import os
import secrets
from collections.abc import AsyncIterator, Collection, Iterable
from pathlib import Path

from trimtab_gateway.jobs.formats import BodyFile
from trimtab_gateway.jobs.storage.body_store import NAME, Database, Owner, new_name

FOLDER_NAME = "bodies"
LOCK_NAME = "bodies.lock"
_READ_DATABASE_ID = """
if redis.call('EXISTS', KEYS[1]) == 0 then
  redis.call('DEL', KEYS[1]) -- after a write that needs no memory, Redis allows others at maxmemory
  redis.call('SET', KEYS[1], ARGV[1])
end
return redis.call('GET', KEYS[1])
"""

log = logging.getLogger("gateway")


class BodyFolder:
    """The `BodyStore` of the private Redis.

    A file's name starts with a random id that Redis stores. If Redis's data is moved away for a repair, the id
    changes, and the files stay until that data is back.

    During a `--replace`, the other process may be writing a file to which Redis does not refer yet. A process
    therefore adopts the files that it has not written only once it is alone.
    """

    def __init__(self, database: Database, state_dir: str) -> None:
        self.path = Path(state_dir) / FOLDER_NAME
        self._database = database
        self._database_id = ""
        self._adopted_id = ""
        self._listing = asyncio.Lock()
        self._lock: int | None = None

    async def create_name(self, owner: Owner) -> str:
        """Return the name for a new file."""
        return new_name(self._database_id or await self._identify_database(), owner)

    async def disown(self, names: Collection[str]) -> None:
        """Do nothing: the files are free once this process has ended."""

    async def adopt(self) -> list[str]:
        """Return the files of Redis's data if that is new to this process, and report the others."""
        database_id = await self._identify_database()
        async with self._listing:
            if database_id == self._adopted_id or (names := await self.join()) is None:
                return []
            self._adopted_id = database_id
        id_by_name = {name: match[1] for name in names if (match := NAME.fullmatch(name))}
        for other_id in sorted(set(id_by_name.values()) - {database_id}):
            message = "jobs: the files %s/%s,* belong to Redis data that is missing; restore that data, or delete them"
            log.warning(message, self.path, other_id)
        return [name for name in id_by_name if name.startswith(database_id)]

    async def _identify_database(self) -> str:
        """Return the id of Redis's data."""
        key = self._database.key("database_id")
        stored_id: bytes = await self._database.redis.eval(_READ_DATABASE_ID, 1, key, secrets.token_hex(4))
        self._database_id = stored_id.decode()
        return self._database_id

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

    async def read(self, file: BodyFile, chunk_bytes: int) -> AsyncIterator[bytes]:
        """Yield a file's content, to its end even if it is deleted meanwhile."""
        with await asyncio.to_thread((self.path / Path(file.name).name).open, "rb") as stream:
            if os.fstat(stream.fileno()).st_size != file.size:
                raise FileNotFoundError(file.name)
            for _ in range(0, file.size, chunk_bytes):
                yield await asyncio.to_thread(stream.read, chunk_bytes)

    async def delete(self, names: Iterable[str]) -> None:
        """Delete those of these files that exist, and belong to the data that Redis has now."""
        database_id = await self._identify_database()
        if database_id != self._adopted_id:
            self._adopted_id = ""  # the caller forgets the others, so they must be found again with their data
        await asyncio.to_thread(self._delete, [name for name in names if name.startswith(database_id)])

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
