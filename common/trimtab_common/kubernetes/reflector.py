"""Reports the exact contents of a Kubernetes collection: a list, and then every change to it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Generic, Protocol, TypeVar

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_common.deadline import Deadline
from trimtab_common.errors import Denied, NotFound, Rejected
from trimtab_common.kubernetes.client import KubeApi
from trimtab_common.kubernetes.watch import Watch

PAGE_SIZE = 100
"""Objects per call of a list. Parsing a page takes several times its size in memory, and blocks other threads."""
PAGE_SECONDS = 10.0
"""Upper limit for one such call, if the client's own timeout is longer."""
RETRY_SECONDS = 1.0
"""The pause after a first failure. It doubles up to `MAX_RETRY_SECONDS`, to spare an API server that is recovering."""
MAX_RETRY_SECONDS = 8.0

T = TypeVar("T")


class Store(Protocol[T]):
    """Receives a collection's objects by name, in the reflector's thread."""

    def replace(self, items: dict[str, T]) -> None:
        """Take all objects."""

    def update(self, name: str, item: T | None) -> None:
        """Take one object, or None if it is gone."""

    def fail(self, error: str) -> None:
        """Note that changes may be missed until the next `replace`."""


class Reflector(Generic[T]):
    """A background thread that lists and watches a collection, like the type of that name in client-go.

    Args:
        connect: returns the client. It is called in the thread, and again after a failure.
        parse: reduces an object to what the store needs, or returns None to leave it out.
        if_denied: the next step to report if permission is missing.
        is_optional: whether the collection counts as empty while its CRD is not installed.
    """

    def __init__(
        self,
        connect: Callable[[], KubeApi],
        path: str,
        parse: Callable[[Mapping[str, Any]], T | None],
        store: Store[T],
        *,
        if_denied: str,
        is_optional: bool = False,
        clock: Clock = SYSTEM_CLOCK,
    ) -> None:
        self._connect = connect
        self._path = path
        self._parse = parse
        self._store = store
        self._if_denied = if_denied
        self._is_optional = is_optional
        self._clock = clock
        self._watch: Watch | None = None
        self._retry_seconds = RETRY_SECONDS
        self._stopped = clock.event()
        clock.start_thread(self._run, f"reflect {path}")

    def stop(self) -> None:
        """End the thread, without waiting for it."""
        self._stopped.set()
        if self._watch is not None:
            self._watch.stop()

    def _run(self) -> None:
        """List and watch until stopped, starting over after any failure."""
        while not self._stopped.is_set():
            try:
                self._list_and_watch(self._connect())
            except Exception as error:  # noqa: BLE001 - nothing would restart this thread
                if self._is_optional and isinstance(error, NotFound):
                    self._store.replace({})
                else:
                    remedy = f"; {self._if_denied}" if isinstance(error, Denied) else ""
                    self._store.fail(f"{error}{remedy}")
                self._stopped.wait(self._retry_seconds)
                self._retry_seconds = min(2 * self._retry_seconds, MAX_RETRY_SECONDS)

    def _list_and_watch(self, kube: KubeApi) -> None:
        """List the collection, and follow its changes until the server can no longer say what was missed."""
        items, version = self._list(kube)
        self._watch = watch = kube.watch(self._path)
        watch.resume_from(version)
        is_stored = False
        while not self._stopped.is_set() and watch.can_resume:
            earliest_restart = Deadline.after(RETRY_SECONDS, self._clock)
            # The list counts only once the watch is open. Otherwise a Role without `watch` would seem to work.
            for event in watch.events(resume=True, on_open=None if is_stored else lambda: self._store.replace(items)):
                item = None if event.is_deleted else self._parse_or_skip(event.object)
                self._store.update(event.object["metadata"]["name"], item)
            is_stored = True
            self._retry_seconds = RETRY_SECONDS
            self._stopped.wait(earliest_restart.remaining_seconds())

    def _list(self, kube: KubeApi) -> tuple[dict[str, T], int]:
        """Return all objects by name, and the resource version from which to watch."""
        items = {}
        query = {"limit": str(PAGE_SIZE)}
        while True:
            page = kube.get(self._path, query=query, deadline=Deadline.after(PAGE_SECONDS, self._clock))
            for raw in page.get("items") or ():
                if (item := self._parse_or_skip(raw)) is not None:
                    items[raw["metadata"]["name"]] = item
            if not page["metadata"].get("continue"):
                return items, int(page["metadata"]["resourceVersion"])
            query["continue"] = page["metadata"]["continue"]

    def _parse_or_skip(self, raw: Mapping[str, Any]) -> T | None:
        """Parse an object. A malformed one is left out, because it may be another team's."""
        try:
            return self._parse(raw)
        except (Rejected, ValueError):
            return None
