"""Pass the objects of one kind in one namespace to a callback as they change, and log why that fails."""

from collections.abc import Callable, Iterator, Mapping
from typing import Any

from structlog.typing import FilteringBoundLogger

from trimtab._clock import Clock
from trimtab._outage_log import Outage
from trimtab_common.errors import Denied, DependencyError, Rejected
from trimtab_common.kubernetes.client import KubeApi, resource_path
from trimtab_common.kubernetes.list_watch import ListWatch
from trimtab_common.kubernetes.watch import WatchEvent

RETRY_SECONDS = 5.0
"""How long to wait or poll after a watch has failed, before watching again."""
REFUSED_RETRY_SECONDS = 60.0
"""The same after the server has refused a watch. A corrected Role takes effect within this time."""


class ChangeFeed:
    """Calls `callback` in a background thread for each object of a collection, and again on every change.

    Args:
        consequence: what is worse without a watch, for the log.
        selectors: the query parameters that restrict it to some of the objects.
        poll_seconds: returns the current time between two polls. Without it, nothing replaces a failed watch.
    """

    def __init__(
        self,
        kube: KubeApi,
        api: str,
        plural: str,
        namespace: str,
        *,
        callback: Callable[[WatchEvent], None],
        consequence: str,
        log: FilteringBoundLogger,
        clock: Clock,
        selectors: Mapping[str, str] | None = None,
        poll_seconds: Callable[[], float] | None = None,
    ) -> None:
        self._resource = plural
        self._callback = callback
        self._consequence = consequence
        self._poll_seconds = poll_seconds
        self._log = log.bind(namespace=namespace, resource=plural)
        self._clock = clock
        self._outage = Outage()
        self._bugs = Outage()
        self.is_polling = False
        """Whether the last watch has failed."""
        path = resource_path(api, plural, namespace)
        self.stop = ListWatch(
            lambda: kube, path, self, selectors=selectors, poll_seconds=poll_seconds, clock=clock
        ).stop

    def on_list(self, objects: Iterator[dict[str, Any]]) -> None:
        """Pass on each object as if it had changed."""
        for raw in objects:
            self.on_event(WatchEvent(raw))

    def on_synced(self) -> None:
        """Log a recovery from an earlier failure."""
        self.is_polling = False
        if self._outage.record_success(self._clock.monotonic()) is not None:
            self._log.info("watching again")

    def on_event(self, event: WatchEvent) -> None:
        """Call the callback, so that an object which breaks it does not hide the objects after it."""
        if self._outage.is_open and not self.is_polling:
            self.on_synced()  # a watch that was flapping may be stable by now
        try:
            self._callback(event)
        except Exception as bug:  # noqa: BLE001 - it is reported, and the watch must continue
            self._report_bug(bug)

    def on_error(self, error: Exception, _failures: int) -> float:
        """Log a failure if it is news, and return the seconds until a retry."""
        if not isinstance(error, DependencyError):
            self._report_bug(error)
            return RETRY_SECONDS
        self.is_polling = True
        if self._outage.record_failure(error.message, self._clock.monotonic()):
            polling = "" if self._poll_seconds is None else f"polling every {self._poll_seconds():g} s instead, so "
            remedy = f"; add the verb watch on {self._resource} to Trimtab's Role" if isinstance(error, Denied) else ""
            self._log.warning("cannot watch", message=f"{error.message}; {polling}{self._consequence}{remedy}")
        return REFUSED_RETRY_SECONDS if isinstance(error, Denied | Rejected) else RETRY_SECONDS

    def _report_bug(self, bug: Exception) -> None:
        """Log an unexpected exception of a new type, or as a reminder."""
        if self._bugs.record_failure(type(bug).__name__, self._clock.monotonic()):
            self._log.error("bug", exc_info=bug, message=f"please report this; {self._consequence}")
