"""Find the pods that take tasks. A pod may load its model long after it is ready."""

from collections.abc import Collection, Sequence
from math import inf

from trimtab_controller.model.snapshot import Instance

MAX_LOAD_SECONDS = 600.0
"""A pod that has been ready for this long counts anyway. Longer allows slower models, but prolongs a miscount."""

type _Start = tuple[str, int]
"""An instance's name and its restarts, because a restarted container loads its model again."""


class Consumers:
    """Which of one policy's pods take tasks, and since when."""

    def __init__(self) -> None:
        self._since: dict[_Start, float | None] | None = None
        """For each ready pod, when it began to consume, or None while it does not. None before the first reading."""
        self._has_shown_any = False
        self._miscounted_at = -inf

    def follow(
        self, instances: Sequence[Instance], heard: Collection[str], processes: int | None, at: float
    ) -> dict[str, float] | None:
        """Return since when each consuming instance takes tasks; None if the broker does not show that.

        Args:
            heard: the instances that have sent a heartbeat.
            processes: the consumers that the broker counts. They tell the pods only if each pod has one.
        """
        ready = sorted((each for each in instances if each.ready and not each.terminating), key=_ready_time)
        if (processes or 0) > len(instances):
            self._miscounted_at = at
        shown = {each.name for each in ready[: processes or 0]}.union(heard)
        self._has_shown_any |= bool(shown)
        self._since = {_start_of(each): self._find_start(each, each.name in shown, at) for each in ready}
        if not self._has_shown_any or at - self._miscounted_at <= MAX_LOAD_SECONDS:
            return None
        return {name: since for (name, _), since in self._since.items() if since is not None}

    def _find_start(self, instance: Instance, is_shown: bool, at: float) -> float | None:
        """Return when a ready instance began to consume, or None if it has not."""
        ready_at = at if instance.ready_at is None else instance.ready_at
        if self._since is None:  # a first reading has had no time to hear a heartbeat
            return ready_at
        start = _start_of(instance)
        if (since := self._since.get(start)) is not None:
            return since
        if is_shown:
            was_loading = start in self._since
            return at if was_loading else ready_at
        return ready_at if at - ready_at > MAX_LOAD_SECONDS else None


def _start_of(instance: Instance) -> _Start:
    return instance.name, instance.restarts


def _ready_time(instance: Instance) -> float:
    return instance.ready_at or 0.0
