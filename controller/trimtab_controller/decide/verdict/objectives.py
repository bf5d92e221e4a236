"""Judge each objective by all of a service's requests: those of every server, and with their wait before it."""

from collections.abc import Sequence
from dataclasses import replace
from math import fsum
from statistics import fmean

from trimtab_common.policy.base import Slo
from trimtab_common.policy.schema import Spec
from trimtab_common.signals import ERRORS, LATENCY, SIGNALS_BY_OBJECTIVE, Signal
from trimtab_controller.decide.instances import Member
from trimtab_controller.decide.slo import may_be_clipped, rate_weighted_mean, unmeasured_objectives
from trimtab_controller.decide.socket_wait import is_silent, untimed_fleet_wait
from trimtab_controller.decide.verdict.late_share import ServerLatency, bound_late_share, estimate_quantile
from trimtab_controller.decide.verdict.waits import ClientDelays
from trimtab_controller.model.objective import ESTIMATED, MEAN, MINIMUM, Objective, Wait, WaitPlace
from trimtab_controller.model.plan import ServiceLevel
from trimtab_controller.model.snapshot import ServiceSnapshot

ROUNDING_TOLERANCE = 1e-9
"""A quantile that equals its target meets it."""


def judge_objectives(
    spec: Spec, service: ServiceSnapshot, serving: Sequence[Member], level: ServiceLevel, delays: ClientDelays
) -> tuple[Objective, ...]:
    """Return each objective with its value and verdict. The default error target is omitted unless it is measured."""
    slo = spec.slo
    if service.metrics_problem is not None and not service.has_partial_answer:
        serving = ()
    objectives: list[Objective] = []
    for objective in unmeasured_objectives(spec):
        if objective.name == ERRORS:
            continue
        servers = _read_servers(serving, objective.name)
        includes_waits = objective.name != Signal.ITL and not objective.is_default
        socket_seconds = untimed_fleet_wait(serving, slo.quantile) if objective.name == LATENCY else 0.0
        wait_seconds = socket_seconds + (delays.wait_seconds if includes_waits else 0.0)
        fleet_quantile = service.fleet_quantiles.get(SIGNALS_BY_OBJECTIVE[objective.name][0])
        judged = _judge_latency(objective, servers, fleet_quantile, wait_seconds, slo.quantile)
        waits = [Wait(WaitPlace.SOCKET, socket_seconds)] if socket_seconds else []
        if includes_waits:
            judged = _apply_client_evidence(judged, level, delays, slo)
            waits += delays.waits
        elif not objectives and not slo.sets_latency_target:
            waits += [replace(wait, is_included=False) for wait in delays.waits]
        objectives.append(replace(judged, waits=tuple(waits)))
    errors = rate_weighted_mean((member.facts.errors, member.facts.rate) for member in serving)
    if errors is not None or slo.sets(ERRORS):
        violated = None if errors is None else errors > slo.errors
        objectives.append(Objective(ERRORS, slo.errors, errors, is_default=not slo.sets(ERRORS), violated=violated))
    return tuple(objectives)


def _read_servers(serving: Sequence[Member], objective: str) -> list[ServerLatency]:
    """Return the latencies of the servers that have had requests, or that have stopped reporting them."""
    signals = SIGNALS_BY_OBJECTIVE[objective]
    rates = [member.facts.rate for member in serving if member.facts.rate]
    usual_rps = fmean(rates) if rates else 1.0
    servers = []
    for member in serving:
        facts = member.facts
        if member.seen is None or facts.rate == 0.0:
            continue
        quantile = member.seen.fresh_value(signals[0])
        mean = facts.latency if objective == LATENCY else None
        has_gap = not facts.gaps.isdisjoint(signals) or (facts.rate is None and (facts.stale or is_silent(member)))
        if quantile is not None or mean is not None or has_gap:
            servers.append(ServerLatency(facts.rate or usual_rps, mean, quantile))
    total_rps = fsum(server.share for server in servers)
    return [server._replace(share=server.share / total_rps) for server in servers]


def _judge_latency(
    objective: Objective,
    servers: Sequence[ServerLatency],
    fleet_quantile: float | None,
    wait_seconds: float,
    quantile: float,
) -> Objective:
    """Judge a latency by the servers' metrics, after adding this wait to every request."""
    measured = [server for server in servers if server.mean is not None or server.quantile is not None]
    if not measured:
        is_late = wait_seconds > objective.target
        return replace(objective, measured=wait_seconds, statistic=MINIMUM, violated=True) if is_late else objective
    mean = rate_weighted_mean((server.mean, server.share) for server in measured)
    has_quantiles = all(server.quantile is not None for server in measured)
    if fleet_quantile is not None and has_quantiles:
        unmeasured = [server for server in servers if server not in measured]
        measured = [ServerLatency(fsum(server.share for server in measured), mean, fleet_quantile)]
        servers = [*measured, *unmeasured]
    seconds = estimate_quantile(measured, quantile) if has_quantiles else None
    is_exact = len({server.quantile for server in measured}) == 1 and not wait_seconds
    statistic = objective.statistic if is_exact else f"{ESTIMATED} {objective.statistic}"
    if mean is not None and (seconds is None or _is_clipped(seconds, mean, objective.target)):
        seconds = mean
        statistic = MEAN
        if has_quantiles:
            servers = [server._replace(quantile=None) for server in servers]
    lowest, highest = bound_late_share(servers, quantile, objective.target - wait_seconds)
    allowed = 1.0 - quantile + ROUNDING_TOLERANCE
    judged = replace(objective, measured=(seconds or 0.0) + wait_seconds, statistic=statistic)
    if lowest <= allowed < highest:
        return replace(judged, note=f"between {lowest:.0%} and {highest:.0%} of the requests may be late")
    is_explained = lowest <= allowed or (judged.measured or 0.0) > objective.target
    note = "" if is_explained else f"at least {lowest:.0%} of the requests are estimated to be late"
    return replace(judged, violated=lowest > allowed, note=note)


def _is_clipped(quantile_seconds: float, mean_seconds: float, target_seconds: float) -> bool:
    """Return whether a late mean shows that a quantile has ended at its histogram's last bucket."""
    is_higher = mean_seconds > max(quantile_seconds, target_seconds)
    return is_higher and (quantile_seconds > target_seconds or may_be_clipped(quantile_seconds))


def _apply_client_evidence(objective: Objective, level: ServiceLevel, delays: ClientDelays, slo: Slo) -> Objective:
    """Overrule the estimate with what the gateways and queues have counted."""
    allowed = 1.0 - slo.quantile
    is_timed_by_gateways = objective.name == LATENCY and not slo.tokens
    if level.shedding is not None:
        return replace(objective, violated=True, note=str(level.shedding))
    if delays.overdue_share > allowed:
        return replace(objective, violated=True, note="deferred requests are waiting beyond their due time")
    if is_timed_by_gateways and delays.late_share > allowed:
        note = f"{delays.late_share:.1%} of the requests were late or refused at the gateways"
        return replace(objective, violated=True, note=note)
    if objective.violated is False and not delays.is_wait_known:
        return replace(objective, violated=None, note="the wait before the servers cannot be measured")
    waits_in_gateways = all(wait.place is WaitPlace.GATEWAYS for wait in delays.waits)
    is_on_time = delays.is_late_share_complete and waits_in_gateways and delays.wait_seconds <= objective.target
    if is_timed_by_gateways and is_on_time and delays.is_wait_known and objective.violated is not False:
        note = f"{1.0 - delays.late_share:.1%} of the requests were on time at the gateways"
        return replace(objective, violated=False, note=note)
    return objective
