"""The base class of the real and the emulated control plane."""

import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Self

from lab.cluster.api import KubeApi


class ControlPlane(ABC):
    """A running control plane. Also a context manager that stops it."""

    def __init__(self) -> None:
        self._closing: list[Callable[[], None]] = []
        self._apis: dict[int, KubeApi] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def stop(self) -> None:
        """End everything and remove its data; logs stay. May be called twice."""
        while self._closing:
            self._closing.pop()()

    def on_stop(self, callback: Callable[[], None]) -> None:
        """Make `stop()` call this function, before it ends anything that was started earlier."""
        self._closing.append(callback)

    def api(self, timeout_seconds: float | None = None) -> KubeApi:
        """Return this thread's admin API client, or a new one if a timeout is given. `stop()` closes it."""
        thread = threading.get_ident()
        if timeout_seconds is None and thread in self._apis:
            return self._apis[thread]
        api = self._connect()
        self._closing.append(api.close)
        if timeout_seconds is None:
            self._apis[thread] = api
        else:
            api.timeout_seconds = timeout_seconds
        return api

    @abstractmethod
    def _connect(self) -> KubeApi:
        """Create an API client with admin rights."""
