"""Follow a Kubernetes collection: list it, and then watch every change to it."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Any, Protocol

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_common.deadline import Deadline
from trimtab_common.kubernetes.client import KubeApi
from trimtab_common.kubernetes.watch import Watch, WatchEvent, resource_version

PAGE_SIZE = 100
"""Objects per call of a list. Parsing a page takes several times its size in memory, and blocks other threads."""
PAGE_SECONDS = 10.0
"""Upper limit for one such call, if the client's own timeout is longer."""
MIN_WATCH_SECONDS = 1.0
"""A watch that ends sooner than this is restarted only after it, so that a faulty proxy causes no busy loop."""


class Subscriber(Protocol):
    """Receives a collection's objects, in the thread that follows it."""

    def on_list(self, objects: Iterator[dict[str, Any]]) -> None:
        """Consume all objects. They are fetched a page at a time."""

    def on_synced(self) -> None:
        """Note that the watch is open, so that no change since the last list will be missed."""

    def on_event(self, event: WatchEvent) -> None:
        """Take one change."""

    def on_error(self, error: Exception, failures: int, /) -> float:
        """Handle a failed list or watch, given the consecutive failures, and return the backoff in seconds."""


class ListWatch:
    """A background thread that lists and watches a collection, like client-go's reflector.

    Args:
        connect: returns the client. It is called in the thread, and again after a failure.
        selectors: the query parameters that restrict it to some of the objects.
        poll_seconds: returns the current time between two lists while there is no watch. Without it, there are none.
    """

    def __init__(
        self,
        connect: Callable[[], KubeApi],
        path: str,
        subscriber: Subscriber,
        *,
        selectors: Mapping[str, str] | None = None,
        poll_seconds: Callable[[], float] | None = None,
        clock: Clock = SYSTEM_CLOCK,
    ) -> None:
        self._connect = connect
        self._path = path
        self._selectors = selectors or {}
        self._subscriber = subscriber
        self._poll_seconds = poll_seconds
        self._clock = clock
        self._watch: Watch | None = None
        self._listed_version = 0
        self._failures = 0
        self._stopped = clock.event()
        clock.start_thread(self._run, f"watch {path}")

    def stop(self) -> None:
        """End the thread, without waiting for it."""
        self._stopped.set()
        if self._watch is not None:
            self._watch.stop()

    def _run(self) -> None:
        """List and watch until stopped, starting over after any failure."""
        while not self._stopped.is_set():
            try:
                self._list_and_watch()
            except Exception as error:  # noqa: BLE001 - nothing would restart this thread
                self._failures += 1
                retry_seconds = self._subscriber.on_error(error, self._failures)
                self._poll(Deadline.after(retry_seconds, self._clock))

    def _list_and_watch(self) -> None:
        """List the collection, and follow its changes until the server can no longer say what was missed."""
        self._subscriber.on_list(self._list())
        self._watch = watch = self._connect().watch(self._path)
        watch.version = self._listed_version
        watch.selectors = self._selectors
        on_open: Callable[[], None] | None = self._subscriber.on_synced
        while not self._stopped.is_set():
            earliest_restart = Deadline.after(MIN_WATCH_SECONDS, self._clock)
            for event in watch.events(on_open):
                self._subscriber.on_event(event)
            on_open = None
            self._failures = 0
            self._stopped.wait(earliest_restart.remaining_seconds())
            if not watch.version:
                return

    def _poll(self, until: Deadline) -> None:
        """Wait until the deadline, and meanwhile list the collection periodically if that is wanted."""
        if self._poll_seconds is None:
            self._stopped.wait(until.remaining_seconds())
            return
        while not until.expired() and not self._stopped.wait(self._poll_seconds()):
            with suppress(Exception):  # the next attempt to watch makes the same request, and reports its failure
                self._subscriber.on_list(self._list())

    def _list(self) -> Iterator[dict[str, Any]]:
        """Yield all objects, and note the resource version from which to watch."""
        kube = self._connect()
        query = {**self._selectors, "limit": str(PAGE_SIZE)}
        while True:
            page = kube.get(self._path, query=query, deadline=Deadline.after(PAGE_SECONDS, self._clock))
            yield from page.get("items") or ()
            self._listed_version = resource_version(page)
            query["continue"] = (page.get("metadata") or {}).get("continue") or ""
            if not query["continue"]:
                return
