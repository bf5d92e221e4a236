"""The dashboard's figures. Recent values are the difference between a counter and an earlier sample of it."""

import asyncio
import re
from collections import Counter, defaultdict, deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import filterfalse
from math import inf
from typing import Any

from trimtab.contract import Admission
from trimtab_gateway.admission.hold_queue import HoldQueue
from trimtab_gateway.admission.waiter import Gate, Need, Waiter, YieldReason
from trimtab_gateway.dashboard.bottleneck import Bottleneck, Diagnosis, EngineLoad, diagnose
from trimtab_gateway.dashboard.fleet import is_unidentified
from trimtab_gateway.dashboard.jobs import JobFigures
from trimtab_gateway.dashboard.model_loads import ModelLoads, describe_loads
from trimtab_gateway.dashboard.recent_requests import describe_requests
from trimtab_gateway.dashboard.traffic import (
    QUANTILE,
    EngineWork,
    Latency,
    Sample,
    TrafficSummary,
    measure_traffic,
    read_work,
    subtract_counts,
)
from trimtab_gateway.engines.reading import EngineReading
from trimtab_gateway.pool.health import HealthState
from trimtab_gateway.pool.load import load_of, load_of_engine
from trimtab_gateway.pool.server import Engine, Server, Tier
from trimtab_gateway.request.traffic import JOB
from trimtab_gateway.scheduling.metrics import NO_REQUESTS, Histogram, metrics_of
from trimtab_gateway.services.directory import Directory
from trimtab_gateway.services.service import Service

WINDOW_SECONDS = 60.0
"""The period that the figures cover. A longer one gives steadier figures, which follow a change later."""
SAMPLE_SECONDS = 10.0
"""The step in which the window moves. A shorter one keeps more samples in memory."""
HISTORY_POINTS = 90
"""The samples that the charts show for a service, which cover 15 minutes."""
MAX_MODELS = 20
"""The model names that are listed for a service, which may have thousands of adapters."""
MAX_YIELDING_ROWS = 10
"""The yielding tenants and kinds of request that are listed for a service."""


class DashboardData:
    """Describes a directory's services. Use it only on the event loop."""

    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        self._clock = directory.shared.clock
        self._samples: deque[tuple[float, dict[Service, Sample]]] = deque(
            [(self._clock.monotonic(), {})], maxlen=round(WINDOW_SECONDS / SAMPLE_SECONDS) + 1
        )
        self._history: dict[Service, deque[tuple[float, TrafficSummary]]] = {}
        self.jobs = JobFigures(self._clock)

    @contextmanager
    def sampling(self) -> Iterator[None]:
        """Sample the counters at regular intervals, until the block ends."""
        tasks = [asyncio.create_task(self._sample_regularly())]
        if self._directory.shared.jobs is not None:
            tasks.append(asyncio.create_task(self.jobs.follow(self._directory.shared.jobs)))
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()

    async def _sample_regularly(self) -> None:
        """Add a sample of each service at each interval, and let requests run between two services."""
        while True:
            await asyncio.sleep(SAMPLE_SECONDS)
            sampled_at = self._clock.monotonic()
            samples = {}
            history = {}
            for service in self._directory.all_services:
                samples[service] = self._sample(service)
                traffic = measure_traffic(*self._counted_since(-1, service, samples[service]))
                history[service] = self._history.get(service) or deque(maxlen=HISTORY_POINTS)
                history[service].append((self._clock.time(), traffic))
                await asyncio.sleep(0)
            self._samples.append((sampled_at, samples))
            self._history = history

    def _sample(self, service: Service) -> Sample:
        """Copy a service's counters."""
        pool = service.pool
        totals = {server: metrics_of(server) for server in pool.members.by_endpoint.values()}
        return Sample(
            servers={server: metrics.copy() for server, metrics in totals.items() if metrics.requests},
            engines={engine: read_work(engine) for server in totals for engine in server.engines},
            refused=self._refused(service),
            failures=service.scheduler.metrics.failures.copy(),
            job_failures=service.scheduler.metrics.job_failures.copy(),
            wait_seconds=service.hold_queue.counters.wait_seconds.copy(),
            ttft_seconds=service.scheduler.metrics.ttft_seconds.copy(),
            latency=_read_latency(service),
            model_loads={
                server: ModelLoads(cache.loads, cache.load_seconds)
                for server in totals
                if (cache := server.model_cache).loads
            },
        )

    def _counted_since(self, index: int, service: Service, present: Sample) -> tuple[Sample, float]:
        """Return what has been counted since one of the stored samples, and that sample's age in seconds."""
        sampled_at, samples = self._samples[index]
        return present.since(samples.get(service) or Sample()), self._clock.monotonic() - sampled_at

    def _refused(self, service: Service) -> Counter[str]:
        """Return a service's refused requests since its start, by reason."""
        refused = Counter({str(reason): count for reason, count in service.hold_queue.counters.refused.items()})
        refused["buffer_full"] = self._directory.proxy_buffers.refused[service.policy]
        return refused

    def services(self) -> Iterator[dict[str, Any]]:
        """Yield each service's description as JSON, with None for what has not been measured."""
        for service in sorted(self._directory.all_services, key=lambda service: service.policy):
            present = self._sample(service)
            counted, window_seconds = self._counted_since(0, service, present)
            # The newest sample may be only a moment old.
            latest, latest_seconds = self._counted_since(max(len(self._samples) - 2, 0), service, present)
            traffic = measure_traffic(latest, latest_seconds)
            pool = service.pool
            models = sorted(pool.models.cards())
            servers = _describe_servers(service, counted, window_seconds, self._clock.monotonic())
            yield {
                "policy": service.policy,
                "window_seconds": window_seconds,
                "llm": pool.settings.llm,
                "prefix_aware": pool.settings.prefix_aware,
                "asleep": pool.members.is_asleep,
                "models": models[:MAX_MODELS],
                "model_count": len(models),
                "swaps": {"load_seconds": pool.load_time.seconds} if pool.swaps_models else None,
                "slo": _describe_slo(service.hold_queue.terms.stated_rules),
                "problems": service.describe()[1],
                "combining_obstacles": service.combiner.list_obstacles(),
                "queue": _describe_queue(service.hold_queue, counted),
                "sent": counted.client_requests,
                "failures": subtract_counts(counted.failures, counted.job_failures),
                "job_attempts": {"sent": counted.job_attempts, "failures": counted.job_failures},
                "requests": describe_requests(service.outcomes, pool.models.cards(), self._clock),
                "servers": servers,
                "role": _find_role(service),
                "prefill_policy": service.prefill.pool.policy if service.prefill else None,
                "bottleneck": _diagnose(service, latest, latest_seconds)._asdict() if pool.settings.llm else None,
                "traffic": traffic._asdict(),
                "violated": _find_violations(service.hold_queue.terms.stated_rules, latest, traffic),
                "engines_reporting_tokens": len(latest.reported_work()),
                "history": _describe_history(self._history.get(service, ())),
            }


def _read_latency(service: Service) -> Latency | None:
    """Copy the latencies of a service's clients. A prefill service has no clients of its own."""
    if service.hold_queue.decode_queues:
        return None
    outcomes = service.outcomes
    return Latency(outcomes.latency_seconds.copy(), outcomes.wait_seconds.copy(), outcomes.server_seconds.copy())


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


def _find_violations(rules: Admission | None, counted: Sample, traffic: TrafficSummary) -> list[str]:
    """Return the fields of the traffic that are above a stated target."""
    if rules is None:
        return []
    verdicts = {
        "ttft_seconds": counted.ttft_seconds.exceeds(QUANTILE, rules.first_token_seconds or inf),
        "itl_seconds": (traffic.itl_seconds or 0.0) > (rules.inter_token_seconds or inf),
        "latency_seconds": counted.latency_seconds().exceeds(QUANTILE, rules.response_seconds or inf),
    }
    return [name for name, is_violated in verdicts.items() if is_violated]


def _describe_history(points: Sequence[tuple[float, TrafficSummary]]) -> dict[str, list[float | None]]:
    """Return the times of the charts' points, and a list of values for each field of the traffic."""
    columns = {name: [traffic[index] for _, traffic in points] for index, name in enumerate(TrafficSummary._fields)}
    return {"at": [at for at, _ in points], **columns}


def _describe_queue(queue: HoldQueue, counted: Sample) -> dict[str, Any]:
    """Describe the requests that wait now, and those that were recently admitted or refused."""
    return {
        "waiting": len(queue),
        "waiting_jobs": len(queue.tally.waiting[JOB]),
        "refused": counted.refused,
        "yielding": _describe_yielding(queue),
        "mean_wait_seconds": counted.wait_seconds.mean(),
    }


def _describe_yielding(queue: HoldQueue) -> list[dict[str, Any]]:
    """Describe who may use only spare capacity, why, and what most of their waiting requests wait for."""
    gates: dict[tuple[str, str | None], Counter[Gate | None]] = defaultdict(Counter)
    if any(queue.tally.low_priority_requests):
        gates[YieldReason.LOW_PRIORITY, None] = Counter()
    for waiter in queue.waiters:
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


def _row_order(server: Server) -> tuple[bool, str]:
    """Return a key that sorts unhealthy servers first, and `gpu-2` before `gpu-10`."""
    return _is_well(server), re.sub(r"\d+", lambda number: number[0].zfill(5), server.endpoint)


def _describe_servers(service: Service, counted: Sample, window_seconds: float, now: float) -> list[dict[str, Any]]:
    """Describe a service's servers and their recent traffic, with the unhealthy ones first."""
    servers = sorted(filterfalse(is_unidentified, service.pool.members.by_endpoint.values()), key=_row_order)
    recent = {server: counted.servers.get(server, NO_REQUESTS) for server in servers}
    total_requests = sum(metrics.requests for metrics in recent.values())
    slowdowns = service.pool.slowdowns(now) if service.pool.settings.prefix_aware else {}
    return [
        {
            "endpoint": server.endpoint,
            "description": server.description,
            "health": server.health.state.value if server.address else None,
            "probe_error": server.health.probe_error,
            "starting": server.tier is Tier.STARTING,
            "unweighted": server.tier in (Tier.UNWEIGHTED, Tier.ASLEEP),
            "ranks": len(server.engines) if len(server.engines) > 1 else None,
            "slowdown": slowdowns.get(server.endpoint),
            "in_flight": server.stats.in_flight,
            "load": _describe_load(load_of(server)),
            "engines": [_describe_load(load_of_engine(e.state)) for e in server.engines if service.pool.settings.llm],
            "capacity": [engine.state.slot_usage._asdict() for engine in server.engines],
            "swaps": describe_loads(server, counted.model_loads.get(server, ModelLoads()), window_seconds),
            "load_problem": service.poller.problem_of(server),
            "requests": metrics.requests,
            "share": metrics.requests / total_requests if total_requests else None,
            "cache_hit_rate": metrics.cached_bytes / metrics.prompt_bytes if metrics.prompt_bytes else None,
            "ttft_seconds": _summarize(metrics.ttft_seconds),
            "latency_seconds": _summarize(metrics.latency_seconds),
        }
        for server, metrics in recent.items()
    ]


def _describe_load(load: EngineReading) -> dict[str, float | None]:
    """Describe the state of an engine, or of all those of a server."""
    return {"running": load.running, "waiting": load.waiting, "kv_usage": load.kv_usage, "slots": load.slots}


def _is_well(server: Server) -> bool:
    """Return whether nothing keeps requests from a server."""
    return bool(server.address) and server.health.state is HealthState.HEALTHY and server.tier is Tier.NORMAL


def _summarize(histogram: Histogram) -> dict[str, float | None]:
    """Return the mean and the 95th percentile of some durations."""
    return {"mean": histogram.mean(), "p95": histogram.quantile(QUANTILE)}
