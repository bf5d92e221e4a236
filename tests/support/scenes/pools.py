"""Scale a prefill pool and a decode pool together, while the mix moves between long answers and long prompts."""

from collections import deque
from dataclasses import dataclass, replace
from functools import cached_property
from math import ceil
from typing import Any, NamedTuple

from support.scenes.split_gateway import STEP_SECONDS, Pool, SplitGateway

from lab.models.servers.profile import ServerProfile
from lab.models.servers.server import Request
from lab.simulations.scaling.profiles import LLAMA_70B
from lab.simulations.scaling.scalers import Trimtab
from lab.simulations.scaling.scene import HOUR, Load, Scene, tick_times
from lab.simulations.scaling.service import MAX_REPLICAS, SYNC_SECONDS, Observation, sync_hpa
from trimtab_common.policy.presets import load_preset
from trimtab_common.policy.roles import Role
from trimtab_common.signals import Signal
from trimtab_controller.hpa_model.behavior import History
from trimtab_controller.model.snapshot import Instance, Known
from trimtab_controller.observe.prometheus.promql import optional_queries_for

STEP_CURVE = tuple((batch_size, 2.0 * seconds) for batch_size, seconds in LLAMA_70B)
"""Slow servers need fewer requests to fill a pool, which keeps the simulation short."""
TTFT_SECONDS = 4.0
INITIAL_UTILISATION = 0.6


class Sizes(NamedTuple):
    """The replicas of both pools."""

    prefill: int
    decode: int


class Run(NamedTuple):
    """The sizes in each tick, and the larger of two shares: late or refused requests, and late tokens."""

    sizes: list[Sizes]
    miss_ratio: float


class _Autoscaler(Trimtab):
    """The real controller and an HPA for one pool. Both roles state the same SLO."""

    def __init__(self, pool: Pool, role: Role, max_replicas: int, *, has_admission: bool) -> None:
        def edit_spec(spec: dict[str, Any]) -> None:
            del spec["routing"], spec["concurrency"], spec["scaling"]["steps"], spec["signals"]["window"]
            spec["scaling"]["maxReplicas"] = max_replicas
            spec["slo"]["ttft"] = f"{TTFT_SECONDS:g}s"
            if has_admission and role is Role.DECODE:
                spec["admission"] = {}

        super().__init__(pool.profile, edit_spec=edit_spec)
        self._pool = pool
        self._history = History()
        self._policy = self._policy.with_role(role)
        self._queried = {query.measurement for query in optional_queries_for(self._policy, load_preset("vllm"))}

    def _observe(self, observation: Observation) -> tuple[Instance, ...]:
        """Return the instances with those optional signals that the controller queries for this role."""
        instances = []
        for instance, pod in zip(super()._observe(observation), observation.pods, strict=True):
            usage = {Signal.CACHE_USAGE: pod.scrapes[-1].kv_usage} if pod.scrapes else {}
            values = {**instance.optional_signals, **usage}
            queried = {signal: value for signal, value in values.items() if signal in self._queried}
            instances.append(replace(instance, optional_signals=queried))
        return tuple(instances)

    def tick(self, gateway: SplitGateway, at: float, startup_seconds: float) -> None:
        self.admission = Known(gateway.counters(self._pool))
        replicas, self._history = sync_hpa(self, Observation(at, self._pool.pods), self._history)
        self._pool.resize(replicas, at, startup_seconds)


@dataclass(frozen=True)
class PoolScene:
    """Traffic on two pools. The profile of `traffic` is that of the decode servers."""

    traffic: Scene
    prefill: ServerProfile
    has_admission: bool
    max_sizes: Sizes = Sizes(MAX_REPLICAS, MAX_REPLICAS)  # noqa: RUF009 - it is immutable

    @cached_property
    def _requests(self) -> list[Request]:
        return list(self.traffic.requests())

    def sizes_for(self, load: Load, utilisation: float) -> Sizes:
        """Estimate the pools that a load keeps busy to this degree."""
        decode = self.traffic.profile
        rps, mix = load
        prefill_seconds = mix.input_tokens * (1.0 - mix.hit_rate) * self.prefill.prefill_seconds_per_token
        batch_size = min(decode.max_batch_size, int(decode.kv_cache_tokens / (mix.input_tokens + mix.output_tokens)))
        decode_seconds = mix.output_tokens * decode.step_seconds[batch_size] / batch_size
        return Sizes(ceil(rps * prefill_seconds / utilisation), ceil(rps * decode_seconds / utilisation))

    def run(self) -> Run:
        """Simulate the scene under Trimtab."""
        traffic = self.traffic
        prefill, decode = pools = Pool(self.prefill, traffic.seed), Pool(traffic.profile, traffic.seed + 1)
        gateway = SplitGateway(prefill, decode, has_admission=self.has_admission)
        initial = self.sizes_for(traffic.loads[0], INITIAL_UTILISATION)
        autoscalers = []
        for pool, role, replicas, most in zip(pools, Role, initial, self.max_sizes, strict=True):
            pool.resize(min(replicas, most), -HOUR, traffic.startup_seconds)
            pool.update_ready(0.0)
            autoscalers.append(_Autoscaler(pool, role, most, has_admission=self.has_admission))
        requests = deque(self._requests)
        sizes = []
        for start in tick_times(SYNC_SECONDS * len(traffic.loads)):
            sizes.append(Sizes(len(prefill.pods), len(decode.pods)))
            _serve_tick(gateway, requests, start, scraped=pools)
            for autoscaler in autoscalers:
                autoscaler.tick(gateway, start + SYNC_SECONDS, traffic.startup_seconds)
        servers = [pod.server for pod in (*decode.pods, *decode.terminated)]
        late_share = sum(server.late_tokens for server in servers) / sum(server.generated_tokens for server in servers)
        return Run(sizes, max(1.0 - gateway.on_time / len(self._requests), late_share))


def _serve_tick(gateway: SplitGateway, requests: deque[Request], start: float, scraped: tuple[Pool, ...]) -> None:
    """Send and serve the requests of one tick."""
    for step in range(1, round(SYNC_SECONDS / STEP_SECONDS) + 1):
        at = start + STEP_SECONDS * step
        for pool in scraped if at.is_integer() else ():
            pool.scrape(at)
            pool.update_ready(at)
        while requests and requests[0].at <= at:
            gateway.send(requests.popleft())
        gateway.step(at)
