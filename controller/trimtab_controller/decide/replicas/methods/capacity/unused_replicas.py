"""Detect new replicas that get no requests, as when clients keep their connections to the older ones."""

from collections.abc import Mapping
from itertools import takewhile
from statistics import fmean

from trimtab_controller.decide.instances import Member
from trimtab_controller.decide.replicas.measure.load import queue_length
from trimtab_controller.decide.replicas.size.floor import Floor
from trimtab_controller.decide.slo import list_instances
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.reason import Code, Reason

MIN_MISSED_REQUESTS = 10.0
"""A replica is unused once it has had none of this many requests. By chance, that happens once in 22,000 times."""


def count_missed_requests(view: ServiceView, before: Mapping[str, float], elapsed_seconds: float) -> dict[str, float]:
    """Return, for each replica without requests, how many an even balancer would have sent it since its last one."""
    members = [member for member in view.serving if member.name not in view.ejected]
    rates = [member.facts.rate for member in members if member.facts.rate is not None]
    if not view.trusted or not rates:
        return dict(before)
    even_share = fmean(rates) * elapsed_seconds
    return {member.name: before.get(member.name, 0.0) + even_share for member in members if _has_no_requests(member)}


def _has_no_requests(member: Member) -> bool:
    """Return whether fresh metrics show no finished, running or waiting request."""
    return member.facts.rate == 0.0 and not member.facts.in_flight and not queue_length(member)


def unused_replicas(view: ServiceView, missed_requests: Mapping[str, float]) -> list[str]:
    """Return the replicas that get no requests and are newer than all that do, the newest first."""
    pods = [member.seen for member in view.serving if member.seen and member.facts.rate is not None]
    newest_first = sorted(pods, key=lambda pod: (pod.created_at or 0.0, pod.name in missed_requests), reverse=True)
    without_requests = takewhile(lambda pod: pod.name in missed_requests, newest_first)
    return [pod.name for pod in without_requests if missed_requests[pod.name] >= MIN_MISSED_REQUESTS]


def why_new_replicas_are_unused(view: ServiceView, missed_requests: Mapping[str, float]) -> Reason | None:
    """Return a reason if several new replicas get no requests. A single one may have a fault of its own."""
    names = unused_replicas(view, missed_requests)
    return Code.ReplicasUnused(pods=list_instances(sorted(names))) if len(names) > 1 else None


def limit_to_running(view: ServiceView, floor: Floor | None, unused: Reason | None) -> Floor | None:
    """Return a floor that adds no replica while the new ones are unused."""
    if floor is None or unused is None or view.scale is None or floor.replicas <= view.scale.spec_replicas:
        return floor
    return Floor(view.scale.spec_replicas, unused)
