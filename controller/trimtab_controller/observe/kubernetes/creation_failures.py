"""Why a workload's pods are not created, according to the FailedCreate Events of its controller."""

import re
from collections.abc import Iterable
from datetime import datetime

from pydantic import BaseModel

from trimtab_common.deadline import Deadline
from trimtab_common.errors import DependencyError
from trimtab_common.kubernetes.api_types import Text, parse_list, parse_object
from trimtab_common.kubernetes.client import KubeApi, resource_path
from trimtab_common.terminal import printable

MAX_CAUSE_LENGTH = 400
"""Characters. Enough for a quota's name and usage, and short enough to fit in an Event beside other reasons."""
_PREAMBLE = re.compile(r'.*?(?:Error creating|failed error): (?:pods "[^"]*" is forbidden: )?')
"""What the ReplicaSet and StatefulSet controllers put before the cause. Its pod name changes with every attempt."""


class _Regarding(BaseModel):
    """The object that an Event is about."""

    kind: Text = ""
    name: Text = ""


class _Series(BaseModel):
    """The repetition data of a recurring Event."""

    lastObservedTime: datetime


class FailedCreate(BaseModel):
    """An Event of `events.k8s.io/v1`. Which of its timestamps are set depends on the API that its author used."""

    regarding: _Regarding
    note: Text = ""
    series: _Series | None = None
    eventTime: datetime | None = None
    deprecatedLastTimestamp: datetime | None = None

    def last_seen(self) -> float:
        """Return when the failure last occurred, in seconds since the epoch; 0 if the Event does not say."""
        seen = self.series.lastObservedTime if self.series else self.deprecatedLastTimestamp or self.eventTime
        return 0.0 if seen is None else seen.timestamp()

    def concerns(self, kind: str, name: str) -> bool:
        """Return whether the Event is about this workload, or about the object that creates its pods."""
        regarding = self.regarding
        if (regarding.kind, regarding.name) == (kind, name):
            return True
        if kind in {"Deployment", "Rollout"}:  # their ReplicaSets are named <workload>-<hash>
            return regarding.kind == "ReplicaSet" and regarding.name.rpartition("-")[0] == name
        return kind == "LeaderWorkerSet" and (regarding.kind, regarding.name) == ("StatefulSet", name)


def read_failures(kube: KubeApi, namespace: str, deadline: Deadline) -> list[FailedCreate]:
    """Return the FailedCreate Events of a namespace; none if they cannot be read, as they only add detail to a hold."""
    if deadline.expired():
        return []
    path = resource_path("events.k8s.io/v1", "events", namespace)
    try:
        response = kube.get(path, query={"fieldSelector": "reason=FailedCreate"}, deadline=deadline)
        events = parse_list(response, "Event", lambda item: parse_object(FailedCreate, item))
    except DependencyError:
        return []
    return [event for event in events if event is not None]


def latest_cause(events: Iterable[FailedCreate], kind: str, name: str) -> str:
    """Return the cause in the workload's most recent Event as one short line; empty if it has none."""
    own = (event for event in events if event.concerns(kind, name))
    latest = max(own, key=FailedCreate.last_seen, default=None)
    if latest is None:
        return ""
    note = " ".join(latest.note.split())
    preamble = _PREAMBLE.match(note)
    return shorten_cause(note[preamble.end() :] if preamble else note)


def shorten_cause(message: str) -> str:
    """Return a message of Kubernetes as one short line."""
    cause = printable(" ".join(message.split()))
    return cause if len(cause) <= MAX_CAUSE_LENGTH else f"{cause[:MAX_CAUSE_LENGTH]}..."
