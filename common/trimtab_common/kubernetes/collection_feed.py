"""Follow the objects of one kind in one namespace: by a watch, or by polling where a watch is not possible."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping
from typing import Any

from structlog.typing import FilteringBoundLogger

from trimtab._clock import Clock
from trimtab_common.deadline import Deadline
from trimtab_common.errors import Denied, DependencyError, Rejected
from trimtab_common.kubernetes.client import KubeApi, resource_path

RETRY_SECONDS = 5.0
"""How long to poll after a watch has failed, before watching again."""
REFUSED_RETRY_SECONDS = 60.0
"""How long to poll after the server has refused a watch. A corrected Role takes effect within this time."""
LIST_TIMEOUT_SECONDS = 5.0
MIN_WATCH_SECONDS = 1.0
"""A watch that ends sooner than this is restarted only after it, so that a faulty proxy causes no busy loop."""

ObjectCallback = Callable[[Mapping[str, Any]], None]


class CollectionFeed:
    """A background thread that calls `on_object` for each object of a collection, and again on every change.

    Args:
        consequence: what is worse without a watch, for the log.
        on_deleted: called with the last state of each deleted object. With it, each watch resumes where the last one
            ended, instead of repeating all objects.
        poll_seconds: returns the current time between two polls. Without it, nothing replaces a failed watch.
    """

    def __init__(
        self,
        kube: KubeApi,
        api: str,
        plural: str,
        namespace: str,
        *,
        on_object: ObjectCallback,
        consequence: str,
        log: FilteringBoundLogger,
        clock: Clock,
        on_deleted: ObjectCallback | None = None,
        poll_seconds: Callable[[], float] | None = None,
    ) -> None:
        self._kube = kube
        self._resource = plural
        self._path = resource_path(api, plural, namespace)
        self._on_object = on_object
        self._on_deleted = on_deleted
        self._consequence = consequence
        self._poll_seconds = poll_seconds
        self._log = log.bind(namespace=namespace, resource=plural)
        self._clock = clock
        self._watch = kube.watch(self._path)
        self._stopped = clock.event()
        self._failure: type[DependencyError] | None = None
        self._reported_bugs: set[type[Exception]] = set()
        clock.start_thread(self._run, f"watch {namespace}/{plural}")

    @property
    def is_polling(self) -> bool:
        """Return whether the last watch has failed."""
        return self._failure is not None

    def stop(self) -> None:
        """End the thread, without waiting for it."""
        self._stopped.set()
        self._watch.stop()

    def _run(self) -> None:
        """Follow the collection until stopped, whatever goes wrong."""
        while not self._stopped.is_set():
            try:
                self._watch_or_poll()
            except Exception as bug:  # noqa: BLE001 - nothing would restart this thread
                self._report_bug(bug)
                self._stopped.wait(RETRY_SECONDS)

    def _watch_or_poll(self) -> None:
        """Follow one watch to its end, and poll for a while if it fails."""
        pause = MIN_WATCH_SECONDS if self._poll_seconds is None else self._poll_seconds()
        earliest_restart = Deadline.after(pause, self._clock)
        try:
            self._follow_watch()
        except DependencyError as error:
            is_refused = isinstance(error, Denied | Rejected)
            self._report(error)
            self._poll(Deadline.after(REFUSED_RETRY_SECONDS if is_refused else RETRY_SECONDS, self._clock))
        self._stopped.wait(earliest_restart.remaining_seconds())

    def _follow_watch(self) -> None:
        """Pass each object from one watch to its callback, and log a recovery from an earlier failure."""
        for event in self._watch.events(resume=self._on_deleted is not None):
            if self._failure is not None:
                self._failure = None
                self._log.info("watching again")
            callback = self._on_deleted if event.is_deleted else self._on_object
            if callback is not None:
                self._deliver(callback, event.object)

    def _poll(self, until: Deadline) -> None:
        """List the collection periodically until the deadline, passing every object to the callback."""
        if self._poll_seconds is None:
            self._stopped.wait(until.remaining_seconds())
            return
        while not until.expired() and not self._stopped.wait(self._poll_seconds()):
            with contextlib.suppress(DependencyError):  # the tick makes the same request, and reports its failure
                listed = self._kube.get(self._path, deadline=Deadline.after(LIST_TIMEOUT_SECONDS, self._clock))
                items = listed.get("items")
                for item in items if isinstance(items, list) else ():
                    self._deliver(self._on_object, item)

    def _deliver(self, callback: ObjectCallback, changed: Mapping[str, Any]) -> None:
        """Call a callback, so that an object which breaks it does not hide the objects after it."""
        try:
            callback(changed)
        except Exception as bug:  # noqa: BLE001
            self._report_bug(bug)

    def _report(self, error: DependencyError) -> None:
        """Log a failed watch, unless the previous failure was of the same type."""
        if type(error) is self._failure:
            return
        self._failure = type(error)
        polling = "" if self._poll_seconds is None else f"polling every {self._poll_seconds():g} s instead, so "
        remedy = f"; add the verb watch on {self._resource} to Trimtab's Role" if isinstance(error, Denied) else ""
        self._log.warning("cannot watch", message=f"{error.message}; {polling}{self._consequence}{remedy}")

    def _report_bug(self, bug: Exception) -> None:
        """Log the first unexpected exception of each type."""
        if type(bug) not in self._reported_bugs:
            self._reported_bugs.add(type(bug))
            self._log.error("bug", exc_info=bug, message=f"please report this; {self._consequence}")
