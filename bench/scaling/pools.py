"""Scale a prefill pool and a decode pool together, while the mix moves between long answers and long prompts.

A scene holds one mix, moves to the other within an hour, holds that, and moves back. Odd seeds begin with long prompts,
and every second pair of seeds has admission control. The control is fixed pools, enlarged until they meet the SLO.
"""

from __future__ import annotations

import random
from collections import deque
from dataclasses import dataclass, replace
from functools import cached_property
from math import ceil
from statistics import fmean, median
from typing import Any, NamedTuple

from bench.report import Report
from bench.scaling.profiles import LLAMA_70B
from bench.scaling.runner import make_parser, run_all
from bench.scaling.scalers import Trimtab
from bench.scaling.scene import HOUR, Load, Mix, Scene, ramp, tick_times
from bench.scaling.service import MAX_REPLICAS, SYNC_SECONDS, Observation, sync_hpa
from bench.scaling.split_gateway import STEP_SECONDS, Pool, SplitGateway
from lab.sim.profile import ServerProfile
from lab.sim.server import Request
from trimtab_common.policy.presets import load_preset
from trimtab_common.policy.roles import Role
from trimtab_common.signals import Signal
from trimtab_controller.hpa_model.behavior import History
from trimtab_controller.model.snapshot import Instance, Known
from trimtab_controller.observe.prometheus.promql import optional_queries_for

STEP_CURVE = tuple((batch_size, 2.0 * seconds) for batch_size, seconds in LLAMA_70B)
"""Slow servers need fewer requests to fill a pool, which keeps the simulation short."""
TTFT_SECONDS = 4.0
ALLOWED_MISS_RATIO = 0.05
TARGET_HOURS_RATIO = 0.85
INITIAL_UTILISATION = 0.6
PHASE_SECONDS = 1.25 * HOUR
"""One move of the mix, and the time until the next."""
LEAD_SECONDS = 0.25 * HOUR
"""The time before the first move."""


class Sizes(NamedTuple):
    """The replicas of both pools."""

    prefill: int
    decode: int


class Run(NamedTuple):
    """The sizes in each tick, and the larger of two shares: late or refused requests, and late tokens."""

    sizes: list[Sizes]
    miss_ratio: float
    bottleneck: Role
    """The pool that has made more requests miss the SLO."""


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

    def run(self, fixed: Sizes | None = None) -> Run:
        """Simulate the scene under Trimtab, or with fixed pools until those have missed the SLO."""
        traffic = self.traffic
        prefill, decode = pools = Pool(self.prefill, traffic.seed), Pool(traffic.profile, traffic.seed + 1)
        gateway = SplitGateway(prefill, decode, has_admission=self.has_admission)
        initial = fixed or self.sizes_for(traffic.loads[0], INITIAL_UTILISATION)
        autoscalers = []
        for pool, role, replicas, most in zip(pools, Role, initial, self.max_sizes, strict=True):
            pool.resize(min(replicas, most), -HOUR, traffic.startup_seconds)
            pool.update_ready(0.0)
            if fixed is None:
                autoscalers.append(_Autoscaler(pool, role, most, has_admission=self.has_admission))
        requests = deque(self._requests)
        sizes = []
        for start in tick_times(SYNC_SECONDS * len(traffic.loads)):
            sizes.append(Sizes(len(prefill.pods), len(decode.pods)))
            _serve_tick(gateway, requests, start, scraped=() if fixed else pools)
            for autoscaler in autoscalers:
                autoscaler.tick(gateway, start + SYNC_SECONDS, traffic.startup_seconds)
            if fixed and decode.totals["arrived"] - gateway.on_time > ALLOWED_MISS_RATIO * len(self._requests):
                break
        servers = [pod.server for pod in (*decode.pods, *decode.terminated)]
        late_share = sum(server.late_tokens for server in servers) / sum(server.generated_tokens for server in servers)
        bottleneck = Role.PREFILL if prefill.misses > decode.misses else Role.DECODE
        return Run(sizes, max(1.0 - gateway.on_time / len(self._requests), late_share), bottleneck)

    def smallest_fixed(self) -> Sizes:
        """Start from pools that are overloaded at their peaks, and enlarge the bottleneck until the SLO is met."""
        sizes = Sizes(*map(max, zip(*(self.sizes_for(load, 1.1) for load in self.traffic.loads), strict=True)))
        while max(sizes) <= MAX_REPLICAS:
            run = self.run(sizes)
            if run.miss_ratio <= ALLOWED_MISS_RATIO:
                return sizes
            sizes = sizes._replace(**{run.bottleneck: getattr(sizes, run.bottleneck) + 1})
        raise ValueError("no fixed pools meet the SLO")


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


def draw_scene(seed: int) -> PoolScene:
    """Draw the servers, the two mixes, the request rate, the duration of a move and the startup time."""
    rng = random.Random(f"{seed}:pools")
    hit_rate = rng.choice((0.0, 0.2, 0.5))
    answers = Mix(rng.uniform(600.0, 1200.0) / (1.0 - hit_rate), rng.uniform(600.0, 1000.0), hit_rate)
    prompts = Mix(rng.uniform(3500.0, 5000.0) / (1.0 - hit_rate), rng.uniform(100.0, 200.0), hit_rate)
    first, second = (prompts, answers) if seed % 2 else (answers, prompts)
    rps = rng.uniform(4.0, 7.0)
    move_seconds = rng.uniform(0.5, 1.0) * HOUR
    loads = []
    for at in tick_times(LEAD_SECONDS + 2.0 * PHASE_SECONDS):
        share = ramp(at, LEAD_SECONDS, move_seconds) - ramp(at, LEAD_SECONDS + PHASE_SECONDS, move_seconds)
        loads.append(Load(rps, first.towards(second, share)))
    server = ServerProfile(STEP_CURVE, input_tokens=first.input_tokens, ttft_slo_seconds=TTFT_SECONDS)
    decode = rng.choice((replace(server, max_batch_size=32), replace(server, kv_cache_tokens=120_000.0)))
    prefill = replace(server, prefill_seconds_per_token=rng.uniform(100e-6, 160e-6))
    traffic = Scene(decode, loads, 0, startup_seconds=rng.uniform(60.0, 300.0), seed=seed)
    return PoolScene(traffic, prefill, has_admission=seed % 4 >= 2)


def _score(seed: int) -> dict[str, Any]:
    """Return a scene's row. It has each pool's size at the end of each of the three mixes."""
    scene = draw_scene(seed)
    run = scene.run()
    fixed = scene.smallest_fixed()
    before, between, after = (run.sizes[round((LEAD_SECONDS + n * PHASE_SECONDS) / SYNC_SECONDS) - 1] for n in range(3))
    moves = [(between, end) if seed % 2 else (end, between) for end in (before, after)]
    return {
        "seed": seed,
        "admission": "on" if scene.has_admission else "off",
        "prefill": f"{before.prefill} > {between.prefill} > {after.prefill}",
        "decode": f"{before.decode} > {between.decode} > {after.decode}",
        "follows": all(
            answers.prefill < prompts.prefill and answers.decode > prompts.decode for answers, prompts in moves
        ),
        "fixed": f"{fixed.prefill} + {fixed.decode}",
        "miss_%": 100.0 * run.miss_ratio,
        "hours_ratio": fmean(map(sum, run.sizes)) / sum(fixed),
    }


def main(argv: list[str]) -> int:
    """Run the scenes of a range of seeds, and return the exit code."""
    parser = make_parser("scaling-pools", __doc__)
    parser.add_argument(
        "--seeds", nargs=2, type=int, default=(100, 104), metavar=("FIRST", "END"), help="default: 100 104"
    )
    options = parser.parse_args(argv)
    if not (seeds := range(*options.seeds)):
        parser.error("--seeds: END must be above FIRST")
    report = Report("prefill and decode pools")
    rows = list(run_all(_score, seeds, options.processes))
    for row in rows:
        report.row(**row)
    following = sum(row["follows"] for row in rows)
    report.check("scenes in which both pools follow their load", following, f"{len(rows)}", following == len(rows))
    within = sum(row["miss_%"] <= 100.0 * ALLOWED_MISS_RATIO for row in rows)
    report.check("scenes within the SLO", within, f"{len(rows)}", within == len(rows))
    hours = median(row["hours_ratio"] for row in rows)
    report.check("median hours_ratio", hours, f"<= {TARGET_HOURS_RATIO}", hours <= TARGET_HOURS_RATIO)
    return report.finish()
