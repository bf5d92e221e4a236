"""A service's slots and limits, resolved from the three settings that can state them. This module is pure."""

from dataclasses import replace
from typing import NamedTuple

from trimtab.contract import Admission, GatewaySettings

PACING = Admission(first_token_seconds=2.0, inter_token_seconds=0.1)
"""The targets of an interactive chat. They pace requests if no SLO is configured."""


class ServiceLimits(NamedTuple):
    """The rules that follow from `admission`, `slots` and `jobs`. With `admission`, the first three are the same.

    Attributes:
        requests: those by which direct requests wait; None if nothing is stated for them.
        jobs: those of jobs, which wait even where nothing else does, and keep to the policy's limits.
        servers: those that give each server its slots while there are no jobs.
        slots_only: `slots` without any target; None if it is not set.
    """

    requests: Admission | None
    jobs: Admission
    servers: Admission
    slots_only: Admission | None


def resolve_limits(settings: GatewaySettings) -> ServiceLimits:
    """Return the rules for each kind of work."""
    slots_only = Admission(slots=settings.slots) if settings.slots else None
    if (admission := settings.admission) is not None:
        return ServiceLimits(admission, admission, admission, slots_only)
    stated = settings.jobs or Admission()
    jobs = replace(PACING, queue=stated.queue, slots=stated.slots or settings.slots, max_limit=stated.max_limit)
    servers = replace(PACING, slots=settings.slots) if settings.slots else jobs
    return ServiceLimits(slots_only, jobs, servers, slots_only)
