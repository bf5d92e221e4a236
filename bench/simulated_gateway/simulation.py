"""Plays a scene through the gateway's own hold queue and scheduler, without HTTP, Redis or a real clock."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from math import inf
from random import Random
from typing import NamedTuple

from bench.simulated_gateway.engines import TimedEngine, read_server
from bench.simulated_gateway.gateways import Gateways, Timeline
from bench.simulated_gateway.scenes import Scene, Traffic
from lab.sim.engine import Request as EngineRequest
from trimtab.balancer.prompt import Prompt
from trimtab.contract import Admission
from trimtab_gateway.envoy.token_counts import REPORTED_EVENTS
from trimtab_gateway.pool.membership import Member
from trimtab_gateway.request.headers import RETRY_COUNT_HEADER, Request

BYTES_PER_TOKEN = 4
FRONTEND_SECONDS = 0.005
"""Parsing and tokenizing, which every request spends outside the engine."""


class Result(NamedTuple):
    """The measured requests of one run. The SLO applies to the engine's first token, whether or not it is shown."""

    goodput_rps: float
    within_slo: float
    refused: float


class Call:
    """One request, from its arrival at a gateway to its last token."""

    def __init__(self, simulation: Simulation, traffic: Traffic, random: Random, arrives_at: float) -> None:
        self._simulation = simulation
        self._service = random.choice(simulation.gateways.services)
        self._input_tokens = random.randint(*traffic.input_tokens)
        self._output_tokens = random.randint(*traffic.output_tokens)
        self._delay_seconds = FRONTEND_SECONDS + traffic.delay_seconds * (random.random() < traffic.delayed_share)
        is_withheld = random.random() < traffic.withheld_share
        self._shown_token = max(round(traffic.withheld_part * self._output_tokens), 1) if is_withheld else 1
        self._reported_events = {self._shown_token + events - 1: events for events in REPORTED_EVENTS}
        headers = {":method": "POST", ":path": "/v1/responses", "x-trimtab-priority": traffic.priority}
        headers["x-trimtab-tenant"] = traffic.tenant
        self._request = Request(headers, True, is_streaming=traffic.is_streaming, may_withhold_output=traffic.has_tools)
        self._prompt = Prompt(size_bytes=BYTES_PER_TOKEN * self._input_tokens)
        self._max_retries = traffic.retries
        self._first_token_at = inf
        self.arrives_at = arrives_at
        self.is_refused = self.is_within_slo = False

    def arrive(self) -> None:
        queue = self._service.hold_queue
        self._waiter = queue.arrive(self, self._request)
        queue.admit(self._waiter, queue.need_of(self._waiter, sees_first_token=True), self._prompt)

    def on_refused(self, _reason: object, retry_after_seconds: int) -> None:
        self.is_refused = True
        self._service.hold_queue.leave(self._waiter, succeeded=False)
        if (retries := self._request.retry_count) < self._max_retries:
            headers = {**self._request.headers, RETRY_COUNT_HEADER: str(retries + 1)}
            self._request = replace(self._request, headers=headers)
            self._simulation.timeline.call_later(retry_after_seconds, self.arrive)

    def on_admitted(self, endpoint: str) -> None:
        service = self._service
        self._assignment = service.scheduler.assign(self._request, {service.pool: self._prompt}, endpoint=endpoint)
        self._simulation.timeline.call_later(self._delay_seconds, self._reach_engine)

    def _reach_engine(self) -> None:
        engine = min(self._simulation.engines[self._assignment.address], key=lambda engine: engine.load)
        request = EngineRequest(self._simulation.timeline.monotonic(), self._input_tokens, self._output_tokens)
        request.on_tokens = self._on_token
        request.reported_tokens = (self._shown_token, *self._reported_events)
        engine.submit(request)

    def _on_token(self, number: int) -> None:
        scene = self._simulation.scene
        queue = self._service.hold_queue
        now = self._simulation.timeline.monotonic()
        self._first_token_at = min(self._first_token_at, now)
        if number == self._shown_token:
            if self._request.is_streaming:
                self._assignment.on_first_token(may_be_withheld=self._request.may_withhold_output)
            queue.on_first_token(self._waiter)
        if self._request.is_streaming and number in self._reported_events:
            queue.on_tokens(self._waiter, self._reported_events[number])
        if number == self._output_tokens:
            if not self._request.is_streaming:
                queue.on_tokens(self._waiter, number)
            self._assignment.status = 200
            self._assignment.finish()
            queue.leave(self._waiter, succeeded=True)
            meets_ttft = self._first_token_at - self.arrives_at <= scene.ttft_slo_seconds
            meets_itl = (now - self._first_token_at) / number <= (scene.itl_slo_seconds or inf)
            self.is_within_slo = meets_ttft and meets_itl


class Simulation:
    """One run of a scene."""

    def __init__(self, scene: Scene, seed: int, *, has_admission: bool) -> None:
        self.scene = scene
        self.timeline = Timeline()
        self.engines = {
            f"127.0.0.{number + 1}:80": [TimedEngine(scene.profile, self.timeline) for _ in range(scene.ranks)]
            for number in range(scene.servers)
        }
        rules = Admission(scene.ttft_slo_seconds, inter_token_seconds=scene.itl_slo_seconds) if has_admission else None
        members = [Member(f"http://{address}") for address in self.engines]
        self.gateways = Gateways(self.timeline, members, rules, scene.gateways, seed)
        self._seed = seed

    def play(self) -> Result:
        """Play the scene until every request has ended."""
        scene = self.scene
        calls = self._schedule(scene.traffic, Random(self._seed))
        if scene.background is not None:
            self._schedule(scene.background, Random(f"{self._seed} background"))
        self.gateways.share_state(until=scene.seconds)
        self.gateways.poll_servers(partial(read_server, self.engines), until=scene.seconds)
        self.timeline.run()
        measured = [call for call in calls if call.arrives_at >= scene.warm_up_seconds]
        good = sum(call.is_within_slo for call in measured)
        refused = sum(call.is_refused for call in measured)
        return Result(good / (scene.seconds - scene.warm_up_seconds), good / len(measured), refused / len(measured))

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
