"""The dashboard's figures of each service, as one viewer may see them."""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from math import inf
from typing import Any

from trimtab.contract import Admission
from trimtab_gateway.admission.hold_queue import HoldQueue
from trimtab_gateway.admission.waiter import Gate, Need, Waiter, YieldReason
from trimtab_gateway.dashboard.bottleneck import Bottleneck, Diagnosis, EngineLoad, diagnose
from trimtab_gateway.dashboard.fleet import find_unidentified
from trimtab_gateway.dashboard.history import History
from trimtab_gateway.dashboard.jobs import JobFigures
from trimtab_gateway.dashboard.recent_requests import describe_requests
from trimtab_gateway.dashboard.servers import describe_servers, describe_shared_load, sort_servers
from trimtab_gateway.dashboard.traffic import QUANTILE, EngineWork, Sample, TrafficSummary, Window, measure_traffic
from trimtab_gateway.dashboard.viewer import EVERYONE, Viewer
from trimtab_gateway.pool.load import load_of_engine
from trimtab_gateway.pool.server import Engine, Server, Tier
from trimtab_gateway.request.traffic import JOB
from trimtab_gateway.scheduling.metrics import Failure
from trimtab_gateway.services.directory import Directory
from trimtab_gateway.services.request_counts import REFUSALS, SUCCEEDED, RequestCounts
from trimtab_gateway.services.service import Service

MAX_MODELS = 20
"""The model names that are listed for a service, which may have thousands of adapters."""
MAX_YIELDING_ROWS = 10
"""The yielding tenants and kinds of request that are listed for a service."""
HIDDEN_PROBLEM = "the service has a problem that only a key with `admin` can read"


class DashboardData:
    """Describes a directory's services. Use it only on the event loop."""

    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        self._clock = directory.shared.clock
        self._history = History(directory)
        self.jobs = JobFigures(self._clock)

    @contextmanager
    def sampling(self) -> Iterator[None]:
        """Sample the counters at regular intervals, until the block ends."""
        tasks = [asyncio.create_task(self._history.run())]
        if self._directory.shared.jobs is not None:
            tasks.append(asyncio.create_task(self.jobs.follow(self._directory.shared.jobs)))
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()

    def services(self, viewer: Viewer = EVERYONE) -> Iterator[dict[str, Any]]:
        """Yield each service's description as JSON, with None for what has not been measured."""
        visible = viewer.list_services(self._directory)
        in_flight = self._count_in_flight(viewer.tenant) if viewer.tenant is not None else Counter()
        for service, models in visible.items():
            pool = service.pool
            prefill_policy = service.prefill.pool.policy if service.prefill and viewer.models is None else None
            yield {
                "policy": service.policy,
                "names": self._list_names(service, viewer),
                "llm": pool.settings.llm,
                "prefix_aware": pool.settings.prefix_aware,
                "asleep": pool.members.is_asleep,
                "bypassed": service.is_bypassed,
                "models": models[:MAX_MODELS],
                "model_count": len(models),
                "slo": _describe_slo(service.hold_queue.terms.stated_rules),
                "role": _find_role(service),
                "prefill_policy": prefill_policy,
                **self._describe_traffic(service, viewer, in_flight),
            }

    def _list_names(self, service: Service, viewer: Viewer) -> list[str]:
        """Return the names that select a service in a path. An alias may be that of a model which a key lacks."""
        aliases = (name for name, each in self._directory.aliases.items() if each is service and viewer.models is None)
        return sorted({*self._directory.names_of(service), *self._directory.given_names_of(service), *aliases})

    def _count_in_flight(self, tenant: str) -> Counter[Server]:
        """Return how many of a tenant's requests each server has."""
        assignments = self._directory.shared.assignments.values()
        return Counter(each.engine.server for each in assignments if each.request.key_tenant == tenant)

    def _describe_traffic(self, service: Service, viewer: Viewer, in_flight: Mapping[Server, int]) -> dict[str, Any]:
        """Describe the viewer's requests. The load that tenants share is only for a viewer of all."""
        tenant = viewer.tenant
        window, latest = self._history.read_windows(service, tenant)
        counts = window.requests
        totals = self._history.read_totals(service, tenant)
        traffic = measure_traffic(latest)
        unidentified = find_unidentified(self._directory, service)
        servers = sort_servers(each for each in service.pool.members.by_endpoint.values() if each not in unidentified)
        shared: dict[str, Any] = {}
        loads = [{"in_flight": in_flight.get(server, 0)} for server in servers]
        if window.counted and latest.counted:
            shared = _describe_shared(service, latest.counted, latest.seconds)
            replaced = self._history.read_replaced_servers(service)
            now = self._clock.monotonic()
            loads = describe_shared_load(
                service, servers, window.counted, replaced, window_seconds=window.seconds, now=now
            )
        hang = _describe_hang(service, tenant)
        return {
            "tenant": tenant,
            "window_seconds": window.seconds,
            "hang": hang,
            "problems": [*_list_problems(service, tenant, unidentified), *([] if hang else _list_unanswered(window))],
            "queue": _describe_queue(service.hold_queue, window, viewer),
            "sent": counts.requests,
            "failures": _select_failures(counts.results),
            "retried": counts.retried.total(),
            "totals": {"requests": totals.requests, "failed": totals.failed, "refused": totals.refused.total()},
            "combining": _describe_combining(counts, totals) if service.pool.settings.combine else None,
            "job_attempts": {"sent": counts.job_results.total(), "failures": _select_failures(counts.job_results)},
            "requests": describe_requests(service.outcomes, service.pool.models.cards(), self._clock, tenant),
            "servers": [
                row | load for row, load in zip(describe_servers(service, servers, counts), loads, strict=True)
            ],
            "traffic": traffic._asdict(),
            "violated": _find_violations(service.hold_queue.terms.stated_rules, latest, traffic),
            "history": self._history.describe_charts(service, tenant),
            **shared,
        }


def _describe_shared(service: Service, counted: Sample, seconds: float) -> dict[str, Any]:
    """Describe what all tenants' requests have a part in."""
    pool = service.pool
    return {
        "swaps": {"load_seconds": pool.load_time.seconds} if pool.swaps_models else None,
        "combining_obstacles": service.combiner.list_obstacles(),
        "bottleneck": _diagnose(service, counted, seconds)._asdict() if pool.settings.llm else None,
        "engines_reporting_tokens": len(counted.reported_work()),
    }


def _select_failures(results: Mapping[str, int]) -> dict[str, int]:
    """Return the counts of all results but success."""
    return {result: count for result, count in results.items() if result != SUCCEEDED}


def _describe_combining(counts: RequestCounts, totals: RequestCounts) -> dict[str, int]:
    """Describe the combined calls, and the requests that they have answered."""
    return {
        "requests": counts.combined,
        "calls": counts.combined_calls,
        "failed_calls": counts.failed_combined_calls,
        "total_requests": totals.combined,
    }


def _list_problems(service: Service, tenant: str | None, unidentified: Collection[Server]) -> list[str]:
    """Return a service's problems. A tenant reads only those known to name no other tenant's requests or services."""
    _, problems = service.describe(unidentified)
    if tenant is None:
        return problems
    of_servers = service.pool.health.server_problems(unidentified)
    has_hidden = bool(set(problems).difference(of_servers, service.combiner.list_problems()))
    return [*of_servers, *service.combiner.list_problems(tenant), *([HIDDEN_PROBLEM] if has_hidden else [])]


def _describe_hang(service: Service, tenant: str | None) -> dict[str, str] | None:
    """Describe a service's hang. If it has no server that is up, that is the cause, and is reported instead."""
    report = service.describe_hang(has_counts=tenant is None)
    is_up = any(server.tier < Tier.DOWN for server in service.pool.servers)
    return report._asdict() if report and (is_up or service.pool.members.is_asleep) else None


def _list_unanswered(window: Window) -> list[str]:
    """Return the problem of clients that gave up."""
    if not (unanswered := window.requests.results[Failure.UNANSWERED]):
        return []
    return [f"{unanswered:,} of {window.requests.requests:,} recent requests got no answer before their client left"]


def _find_role(service: Service) -> str | None:
    """Return a service's role in disaggregated serving, if it has one."""
    if service.prefill is not None:
        return "decode"
    return "prefill" if service.hold_queue.decode_queues else None


def _diagnose(service: Service, counted: Sample, seconds: float) -> Diagnosis:
    """Find an LLM service's bottleneck. A request that waits for a prefill server counts for the prefill service."""
    queue = service.hold_queue
    # The others have room, and go in the next round.
    waiters = [waiter for waiter in queue.waiters if waiter.gate or waiter.need is not Need.ROOM]
    held = Counter(_find_gate(waiter) for waiter in waiters if not waiter.room.waits_for_prefill)
    held.update(Gate.PREFILL_TIME for each in queue.decode_queues for w in each.waiters if w.room.waits_for_prefill)
    engines = [engine for engine in service.pool.health.serving_engines() if engine.tier < Tier.DOWN]
    loads = [_measure_load(engine, counted.engines.get(engine, EngineWork()), seconds) for engine in engines]
    if queue.decode_queues:
        loads = [load._replace(prefill_tokens_per_step=inf) for load in loads]
    rules = queue.terms.stated_rules
    diagnosis = diagnose(loads, held, rules.inter_token_seconds if rules else None)
    if engines and waiters and diagnosis.kind in (Bottleneck.NONE, Bottleneck.UNKNOWN):
        return Diagnosis(Bottleneck.PREFILL, "Prefill is the bottleneck: requests wait for the prefill servers.")
    return diagnosis


def _find_gate(waiter: Waiter) -> Gate | None:
    """Return what a request lacks on its own service. A split one needs no prefill time, but a place in a batch."""
    is_split = waiter.remote_prefill is not None
    return Gate.BATCH_SLOTS if is_split and waiter.gate is Gate.PREFILL_TIME else waiter.gate


def _measure_load(engine: Engine, work: EngineWork, seconds: float) -> EngineLoad:
    """Return an engine's load. A step takes one ITL, and other senders' prompts are taken to be like this gateway's."""
    steps = seconds / (work.itl_seconds or inf)
    input_tokens = work.input_tokens * engine.state.requests / max(engine.stats.in_flight, 1.0)
    return EngineLoad(load_of_engine(engine.state), work.itl_seconds, input_tokens / steps if steps else 0.0)


def _find_violations(rules: Admission | None, window: Window, traffic: TrafficSummary) -> list[str]:
    """Return the fields of the traffic that are above a stated target."""
    if rules is None:
        return []
    counted = window.counted
    verdicts = {
        "ttft_seconds": counted and counted.ttft_seconds.exceeds(QUANTILE, rules.first_token_seconds or inf),
        "itl_seconds": (traffic.itl_seconds or 0.0) > (rules.inter_token_seconds or inf),
        "latency_seconds": window.latency_seconds().exceeds(QUANTILE, rules.response_seconds or inf),
    }
    return [name for name, is_violated in verdicts.items() if is_violated]


def _describe_queue(queue: HoldQueue, window: Window, viewer: Viewer) -> dict[str, Any]:
    """Describe the viewer's requests that wait now, and those that were recently admitted or refused."""
    waiting = [
        each for group in queue.tally.waiting.values() for each in group if viewer.covers(each.request.key_tenant)
    ]
    return {
        "waiting": len(queue) if viewer.tenant is None else sum(each.traffic is not JOB for each in waiting),
        "waiting_jobs": sum(each.traffic is JOB for each in waiting),
        "refused": {reason: window.requests.refused[reason] for reason in REFUSALS},
        "yielding": _describe_yielding(queue, viewer),
        "mean_wait_seconds": window.counted.wait_seconds.mean() if window.counted else None,
    }


def _describe_yielding(queue: HoldQueue, viewer: Viewer) -> list[dict[str, Any]]:
    """Describe who may use only spare capacity, why, and what most of their waiting requests wait for."""
    gates: dict[tuple[str, str | None], Counter[Gate | None]] = defaultdict(Counter)
    if viewer.tenant is None and any(queue.tally.low_priority_requests):
        gates[YieldReason.LOW_PRIORITY, None] = Counter()
    for waiter in (each for each in queue.waiters if viewer.covers(each.request.key_tenant)):
        if waiter.traffic is JOB:
            gates["job", None][waiter.gate] += 1
        elif waiter.yield_reason is YieldReason.FLOOD:
            gates[YieldReason.FLOOD, waiter.tenant.name][waiter.gate] += 1
        elif waiter.traffic.yields or waiter.session.cache_share is not None:
            session = "evicted_session" if waiter.session.is_running else "new_session"
            gates[waiter.yield_reason or session, None][waiter.gate] += 1
    rows = [
        {
            "reason": reason,
            "tenant": tenant,
            "waiting": counts.total(),
            "waits_for": max(counts, key=counts.__getitem__, default=None),
        }
        for (reason, tenant), counts in sorted(gates.items(), key=lambda item: -item[1].total())
    ]
    return rows[:MAX_YIELDING_ROWS]


def _describe_slo(rules: Admission | None) -> dict[str, float | None] | None:
    """Return the SLO's targets. A gateway is only told of them if the policy has admission control."""
    if rules is None:
        return None
    return {
        "ttft_seconds": rules.first_token_seconds,
        "itl_seconds": rules.inter_token_seconds,
        "latency_seconds": rules.response_seconds,
    }
