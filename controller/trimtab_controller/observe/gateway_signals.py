"""Supply or correct the servers' signals with what the gateways have measured."""

from collections.abc import Iterable, Mapping
from dataclasses import replace

from trimtab_common.policy.base import Slo
from trimtab_common.signals import GATEWAY_SIGNALS, LATENCY, Signal
from trimtab_common.traffic_report import Activity
from trimtab_controller.model.sample import IDLE, Absent, Fresh, Sample
from trimtab_controller.model.snapshot import Instance, known
from trimtab_controller.model.traffic import NO_GATEWAY
from trimtab_controller.observe.redis import RedisView


def with_gateway_signals(instances: Iterable[Instance], slo: Slo, stored: RedisView) -> tuple[Instance, ...]:
    """Return the instances with the gateways' measurements as their signals."""
    if known(stored.traffic) is None:
        return tuple(replace(each, signals=dict.fromkeys(GATEWAY_SIGNALS, Absent(NO_GATEWAY))) for each in instances)
    return tuple(_with_activity(each, stored.activity.get(each.endpoint or "", Activity()), slo) for each in instances)


def with_riders(instances: Iterable[Instance], activity: Mapping[str, Activity]) -> tuple[Instance, ...]:
    """Return the instances with rates and ratios in requests. A server counts a combined call as one."""
    return tuple(
        _add_riders(each, rates.riders) if (rates := activity.get(each.endpoint or "")) and rates.riders else each
        for each in instances
    )


def _add_riders(instance: Instance, rider_rps: float) -> Instance:
    calls = instance.signals.get(Signal.RATE)
    if not isinstance(calls, Fresh):
        return instance
    request_rps = calls.value + rider_rps
    signals = {**instance.signals, Signal.RATE: replace(calls, value=request_rps)}
    if isinstance(errors := signals.get(Signal.ERRORS), Fresh):
        signals[Signal.ERRORS] = replace(errors, value=errors.value * calls.value / request_rps)
    optional = dict(instance.optional_signals)
    if Signal.RESPONSES in optional:
        optional[Signal.RESPONSES] += rider_rps
    return replace(instance, signals=signals, optional_signals=optional)


def _with_activity(instance: Instance, rates: Activity, slo: Slo) -> Instance:
    optional = {Signal.REJECTIONS: rates.rejected, Signal.RESPONSES: rates.finished}
    return replace(instance, signals=_as_signals(rates, slo), optional_signals=optional)


def _as_signals(rates: Activity, slo: Slo) -> dict[Signal, Sample]:
    # The default target suits a web service. It would call every server of images or videos slow.
    has_latency = rates.timed and slo.sets(LATENCY)
    # A long request counts only with its part in the window. Otherwise, its last second would look like a fast server.
    share_in_window = min(rates.busy_seconds / rates.finished_seconds, 1.0) if rates.finished_seconds else 1.0
    return {
        Signal.RATE: Fresh(rates.finished * share_in_window, 0.0),
        Signal.IN_FLIGHT: Fresh(rates.busy_seconds, 0.0),
        Signal.ERRORS: Fresh(rates.failed / rates.finished, 0.0) if rates.finished else IDLE,
        Signal.LATENCY: Fresh(rates.timed_seconds / rates.timed, 0.0) if has_latency else IDLE,
    }
