"""Follow the objects of one kind in one namespace: by a watch, or by polling where a watch is not possible."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping
from typing import Any

from structlog.typing import FilteringBoundLogger

from trimtab._clock import Clock
from trimtab_controller.clients.deadline import Deadline
from trimtab_controller.clients.kube import KubeApi, resource_path
from trimtab_controller.errors import Denied, DependencyError, Rejected
from trimtab_controller.model.snapshot import ScalerKind

RETRY_SECONDS = 5.0
"""How long to poll after a watch has failed, before watching again."""
REFUSED_RETRY_SECONDS = 60.0
"""How long to poll after the server has refused a watch. A corrected Role takes effect within this time."""
LIST_TIMEOUT_SECONDS = 5.0


class CollectionFeed:
    """A background thread that calls `on_object` for each object of a collection, and again on every change.

    Args:
        poll_seconds: returns the current time between two polls.
    """

    def __init__(
        self,
        kube: KubeApi,
        scaler: ScalerKind,
        namespace: str,
        *,
        on_object: Callable[[Mapping[str, Any]], None],
        poll_seconds: Callable[[], float],
        log: FilteringBoundLogger,
        clock: Clock,
    ) -> None:
        self._kube = kube
        self._resource = scaler.plural
        self._path = resource_path(scaler.api, scaler.plural, namespace)
        self._on_object = on_object
        self._poll_seconds = poll_seconds
        self._log = log.bind(namespace=namespace, resource=scaler.plural)
        self._clock = clock
        self._watch = kube.watch(self._path)
        self._stopped = clock.event()
        self._failure: type[DependencyError] | None = None
        clock.start_thread(self._run, f"watch {namespace}/{scaler.plural}")

    @property
    def is_polling(self) -> bool:
        """Return whether the last watch has failed."""
        return self._failure is not None

    def stop(self) -> None:
        """End the thread, without waiting for it."""
        self._stopped.set()
        self._watch.stop()

    def _run(self) -> None:
        """Watch the collection until stopped, polling for a while after each failed watch."""
        while not self._stopped.is_set():
            earliest_restart = Deadline.after(self._poll_seconds(), self._clock)
            try:
                self._follow_watch()
            except DependencyError as error:
                is_refused = isinstance(error, Denied | Rejected)
                self._report(error)
                self._poll(Deadline.after(REFUSED_RETRY_SECONDS if is_refused else RETRY_SECONDS, self._clock))
            self._stopped.wait(earliest_restart.remaining_seconds())

    def _follow_watch(self) -> None:
        """Pass each object from one watch to the callback, and log a recovery from an earlier failure."""
        for changed in self._watch.objects():
            if self._failure is not None:
                self._failure = None
                self._log.info("watching again")
            self._on_object(changed)

    def _poll(self, until: Deadline) -> None:
        """List the collection periodically until the deadline, passing every object to the callback."""
        while not until.expired() and not self._stopped.wait(self._poll_seconds()):
            with contextlib.suppress(DependencyError):  # the tick makes the same request, and reports its failure
                items = self._kube.get(self._path, deadline=Deadline.after(LIST_TIMEOUT_SECONDS, self._clock)).get(
                    "items"
                )
                for item in items if isinstance(items, list) else ():
                    self._on_object(item)

    def _report(self, error: DependencyError) -> None:
        """Log a failed watch, unless the previous failure was of the same type."""
        if type(error) is self._failure:
            return
        self._failure = type(error)
        effect = f"polling every {self._poll_seconds():g} s instead, so a lowered minReplicas is restored later"
        remedy = f"; add the verb watch on {self._resource} to Trimtab's Role" if isinstance(error, Denied) else ""
        self._log.warning("cannot watch", message=f"{error.message}; {effect}{remedy}")
