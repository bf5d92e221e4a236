"""The service level of workers that are known only by their backlog, because they have no metrics and no gateway."""

from collections.abc import Iterator

from trimtab_common.policy.schema import Spec
from trimtab_controller.model.objective import WORKERS_NOT_LISTED
from trimtab_controller.model.plan import ServiceLevel
from trimtab_controller.model.slots_state import SlotsState
from trimtab_controller.model.snapshot import ServiceSnapshot, Unknown, known


def is_known_only_by_backlog(spec: Spec, service: ServiceSnapshot, slots: SlotsState | None) -> bool:
    """Return whether a policy has a backlog and no signals, and no gateway has counted a request for it.

    Args:
        slots: what is remembered of the gateways' reports. It stands in while they are missing.
    """
    if not spec.has_backlog_without_signals:
        return False
    if spec.routing is None:
        return True
    if (traffic := known(service.traffic)) is not None:
        return not (traffic.totals.arrivals or traffic.open_requests)
    return slots is None or not slots.reading.totals.arrivals


def measure_backlog_level(service: ServiceSnapshot) -> ServiceLevel:
    """Return a level without latency or errors, which names what is unreadable. The verdict judges the wait."""
    backlog = known(service.backlog)
    is_busy = backlog is not None and bool(backlog.waiting or backlog.running or backlog.was_touched)
    return ServiceLevel(None, None, None, None, tuple(_describe_missing_data(service)), is_busy=is_busy)


def _describe_missing_data(service: ServiceSnapshot) -> Iterator[str]:
    """Yield a description of each gap in the data. Any gap forbids lowering a bound."""
    if isinstance(service.backlog, Unknown):
        yield f"backlog: {service.backlog.reason}"
    elif known(service.backlog) is None:
        yield "the backlog was not read"
    elif isinstance(service.queue, Unknown):  # it includes the backlog, so it is unknown whenever that is
        yield f"queue: {service.queue.reason}"
    if not service.instances_complete:
        yield WORKERS_NOT_LISTED
    for name, reading in (("jobs", service.jobs), ("the gateways' reports", service.traffic)):
        if isinstance(reading, Unknown):
            yield f"{name}: {reading.reason}"
