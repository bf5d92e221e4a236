"""The temporary folder for Envoy's configuration and the Unix sockets."""

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir

MAX_FOLDER_CHARACTERS = 70
"""The path of a Unix socket has at most 104 bytes on macOS, and 108 on Linux."""


@contextmanager
def private_folder() -> Iterator[Path]:
    """Create the folder for the duration of the block. Its lock keeps `systemd-tmpfiles` from ageing out its files."""
    parent = gettempdir() if len(gettempdir().encode()) <= MAX_FOLDER_CHARACTERS else "/tmp"  # noqa: S108 - a private subfolder
    with TemporaryDirectory(prefix="trimtab-", dir=parent) as folder:
        descriptor = os.open(folder, os.O_RDONLY)
        try:
            with suppress(OSError):  # the file system has no locks
                fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
            yield Path(folder)
        finally:
            os.close(descriptor)
