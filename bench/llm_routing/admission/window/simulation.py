"""Plays a scene through the gateway's own hold queue and scheduler, without HTTP, Redis or a real clock."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from heapq import heappop, heappush
from itertools import count
from math import inf
from random import Random
from typing import NamedTuple

from bench.llm_routing.admission.window.scenes import Scene, Traffic
from lab.sim.step_engine import Sequence, StepEngine
from trimtab.balancer.prompt import Prompt
from trimtab.balancer.shared_state import SharedState
from trimtab.contract import Admission, GatewaySettings
from trimtab_gateway.admission.exchange import RECHECK_SECONDS
from trimtab_gateway.request.headers import Request
from trimtab_gateway.services.service import Service, Shared

BYTES_PER_TOKEN = 4
FRONTEND_SECONDS = 0.005
"""Parsing and tokenizing, which every request spends outside the engine."""
ROUND_SECONDS = 0.002
"""The round trip to Redis."""
HEARTBEAT_SECONDS = 0.1


class Result(NamedTuple):
    """The measured requests of one run. The SLO applies to the engine's first token, whether or not it is shown."""

    goodput_rps: float
    within_slo: float
    refused: float


class Timeline:
    """A virtual clock and its timers."""

    def __init__(self) -> None:
        self._now = 0.0
        self._timers: list[tuple[float, int, Callable[[], None]]] = []
        self._ids = count()

    def monotonic(self) -> float:
        return self._now

    def call_later(self, seconds: float, action: Callable[[], None]) -> None:
        heappush(self._timers, (self._now + seconds, next(self._ids), action))

    def run(self) -> None:
        """Run the timers until none is left."""
        while self._timers:
            self._now, _, action = heappop(self._timers)
            action()


class Call:
    """One request, from its arrival at a gateway to its last token."""

    def __init__(self, simulation: Simulation, traffic: Traffic, random: Random, arrives_at: float) -> None:
        self._simulation = simulation
        self._service = random.choice(simulation.gateways)
        self._input_tokens = random.randint(*traffic.input_tokens)
        self._output_tokens = random.randint(*traffic.output_tokens)
        self._delay_seconds = FRONTEND_SECONDS + traffic.delay_seconds * (random.random() < traffic.delayed_share)
        is_withheld = random.random() < traffic.withheld_share
        self._shown_token = max(round(traffic.withheld_part * self._output_tokens), 1) if is_withheld else 1
        headers = {":method": "POST", ":path": "/v1/responses", "x-trimtab-priority": traffic.priority}
        self._request = Request(headers, True, is_streaming=traffic.is_streaming, may_withhold_output=traffic.has_tools)
        self._prompt = Prompt(size_bytes=BYTES_PER_TOKEN * self._input_tokens)
        self._first_token_at = inf
        self.arrives_at = arrives_at
        self.is_refused = self.is_within_slo = False

    def arrive(self) -> None:
        queue = self._service.hold_queue
        self._waiter = queue.arrive(self, self._request)
        queue.admit(self._waiter, queue.need_of(self._waiter, sees_first_token=True), self._prompt)

    def on_refused(self, *_: object) -> None:
        self.is_refused = True

    def on_admitted(self, endpoint: str) -> None:
        service = self._service
        self._assignment = service.scheduler.assign(self._request, {service.pool: self._prompt}, endpoint=endpoint)
        self._simulation.timeline.call_later(self._delay_seconds, self._reach_engine)

    def _reach_engine(self) -> None:
        engine = min(self._simulation.engines[self._assignment.address], key=lambda engine: engine.load)
        reported = frozenset({1, self._shown_token, self._output_tokens})
        engine.submit(Sequence(self._input_tokens, self._output_tokens, self._on_token, reported))

    def _on_token(self, number: int) -> None:
        scene = self._simulation.scene
        queue = self._service.hold_queue
        now = self._simulation.timeline.monotonic()
        self._first_token_at = min(self._first_token_at, now)
        if number == self._shown_token:
            queue.on_first_token(self._waiter)
        if number == self._output_tokens:
            self._assignment.status = 200
            self._assignment.finish()
            queue.leave(self._waiter, succeeded=True)
            meets_ttft = self._first_token_at - self.arrives_at <= scene.ttft_slo_seconds
            meets_itl = (now - self._first_token_at) / number <= (scene.itl_slo_seconds or inf)
            self.is_within_slo = meets_ttft and meets_itl


class Simulation:
    """One run of a scene. A round grants the claims of all gateways by rank, as the script in Redis does."""

    def __init__(self, scene: Scene, seed: int, *, has_admission: bool) -> None:
        self.scene = scene
        self.timeline = Timeline()
        self.engines = {
            f"127.0.0.{number + 1}:80": [
                StepEngine(scene.profile, self.timeline.call_later) for _ in range(scene.ranks)
            ]
            for number in range(scene.servers)
        }
        rules = Admission(scene.ttft_slo_seconds, inter_token_seconds=scene.itl_slo_seconds) if has_admission else None
        self.gateways = [self._start_gateway(rules, Random(f"{seed} {number}")) for number in range(scene.gateways)]
        self._round_at = inf
        self._seed = seed

    def play(self) -> Result:
        """Play the scene until every request has ended."""
        scene = self.scene
        calls = self._schedule(scene.traffic, Random(self._seed))
        if scene.background is not None:
            self._schedule(scene.background, Random(f"{self._seed} background"))
        if len(self.gateways) > 1:
            self._share_load()
        self.timeline.run()
        measured = [call for call in calls if call.arrives_at >= scene.warm_up_seconds]
        good = sum(call.is_within_slo for call in measured)
        refused = sum(call.is_refused for call in measured)
        return Result(good / (scene.seconds - scene.warm_up_seconds), good / len(measured), refused / len(measured))

    def _start_gateway(self, rules: Admission | None, random: Random) -> Service:
        shared = Shared(fallback=[f"http://{address}" for address in self.engines], clock=self.timeline, random=random)
        service = Service(SharedState("models/llm", clock=self.timeline), None, shared)
        service.pool.policy_settings = GatewaySettings(llm=True, prefix_aware=True, admission=rules)
        service.pool.update()
        service.hold_queue.on_change = lambda _: self._schedule_round(ROUND_SECONDS)
        return service

    def _schedule(self, traffic: Traffic, random: Random) -> list[Call]:
        calls = []
        phase_start = 0.0
        for seconds, rate in traffic.phases:
            at = phase_start
            phase_start += seconds
            while (at := at + random.expovariate(rate)) < phase_start:
                calls.append(Call(self, traffic, random, at))
                self.timeline.call_later(at, calls[-1].arrive)
        return calls

    def _share_load(self) -> None:
        """Tell each gateway the others' requests and work in flight, as the heartbeat does."""
        for gateway in self.gateways:
            others = [other.pool for other in self.gateways if other is not gateway]
            for endpoint, server in gateway.pool.members.items():
                server.stats.shared = sum(pool.members[endpoint].stats.in_flight for pool in others)
                server.stats.shared_work = sum(pool.members[endpoint].stats.work for pool in others)
        if self.timeline.monotonic() < self.scene.seconds:
            self.timeline.call_later(HEARTBEAT_SECONDS, self._share_load)

    def _schedule_round(self, seconds: float) -> None:
        at = self.timeline.monotonic() + seconds
        if at < self._round_at:
            self._round_at = at
            self.timeline.call_later(seconds, partial(self._run_round, at))

    def _run_round(self, scheduled_at: float) -> None:
        if scheduled_at != self._round_at:
            return  # an earlier round has taken its place
        self._round_at = inf
        now = self.timeline.monotonic()
        queues = [gateway.hold_queue for gateway in self.gateways]
        held = {queue: Counter(queue.ledger.held(now)) for queue in queues}
        stalled = {queue: queue.ledger.stalled(now) for queue in queues}
        for queue in queues:
            others = [other for other in queues if other is not queue]
            queue.ledger.held_elsewhere = sum((held[other] for other in others), Counter())
            queue.ledger.stalled_elsewhere = frozenset().union(*(stalled[other] for other in others))
        rounds = {queue: queue.claims() for queue in queues}
        taken = sum(held.values(), Counter())
        granted = set()
        for waiter, claim in sorted((bid for bids in rounds.values() for bid in bids), key=lambda bid: bid[1].rank):
            if taken[claim.resource] < 1:
                taken[claim.resource] += claim.weight
                granted.add(waiter)
        for queue, bids in rounds.items():
            queue.settle(bids, [waiter in granted for waiter, _ in bids], now)
        if any(queue.needs_another_round for queue in queues):
            self._schedule_round(ROUND_SECONDS)
        elif (deadline := min(queue.next_deadline() for queue in queues)) < inf:
            self._schedule_round(min(RECHECK_SECONDS, max(deadline - now, ROUND_SECONDS)))
