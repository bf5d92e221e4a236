"""Files of the user's that may be replaced, rewritten in place or broken while the gateway runs."""

import logging
from abc import ABC, abstractmethod
from pathlib import Path

from trimtab_gateway.envoy_config.config import EnvoyConfig
from trimtab_gateway.envoy_config.feature import Feature

MAX_BYTES = 4 << 20
"""Room for tens of thousands of keys. A larger file is something else."""

log = logging.getLogger("gateway")


class WatchedFiles(Feature, ABC):
    """A feature that gives Envoy a validated copy of some files, and keeps the last good one.

    Raises:
        ValueError: the files are invalid at the start.
    """

    def __init__(self, flag: str, *paths: Path) -> None:
        self.flag = flag
        self.paths = paths
        self._last_read = self.read()
        self._handled: list[bytes] | str | None = self._last_read
        self._equal_reads = 1
        self._load_last_read()

    @abstractmethod
    def load(self, contents: list[bytes]) -> None:
        """Adopt the files' contents, or raise a `ValueError` that quotes none of them."""

    @abstractmethod
    def publish(self, config: EnvoyConfig) -> object:
        """Write what has been loaded for Envoy, and return the configuration that refers to it."""

    def reads_to_settle(self, contents: list[bytes] | str) -> int:  # noqa: ARG002 - subclasses use it
        """Return how many reads in a row must give these contents before they apply."""
        return 2

    def refresh(self, config: EnvoyConfig) -> None:
        """Apply a change once several reads agree, so that a write in progress is skipped."""
        previous = self._last_read
        self._last_read = self.read()
        self._equal_reads = self._equal_reads + 1 if self._last_read == previous else 1
        if self._equal_reads < self.reads_to_settle(self._last_read) or self._last_read == self._handled:
            return
        try:
            self._load_last_read()
        except ValueError as error:
            log.warning("%s; the last valid version stays in use", error)
        else:
            self.publish(config)
            log.info("reloaded %s %s", self.flag, self.paths[0])
        self._handled = self._last_read

    def reload(self) -> None:
        """Have the next refresh load the files and log the result, even if they have not changed."""
        self._handled = None

    def read(self) -> list[bytes] | str:
        """Return the files' contents, or the reason why one cannot be read."""
        contents = []
        for path in self.paths:
            try:
                if path.stat().st_size > MAX_BYTES or not path.is_file():
                    return f"{path} is not a regular file of at most {MAX_BYTES >> 20} MiB"
                contents.append(path.read_bytes())
            except OSError as error:
                return f"cannot read {path}: {error.strerror}"
        return contents

    def _load_last_read(self) -> None:
        """Load the latest contents, or raise a `ValueError` that names the option."""
        if isinstance(self._last_read, str):
            raise ValueError(f"{self.flag}: {self._last_read}")
        try:
            self.load(self._last_read)
        except ValueError as error:
            raise ValueError(f"{self.flag} {self.paths[0]}: {error}") from error
