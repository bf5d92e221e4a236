"""`make bench-admission.capacity`: measure the capacities that `scenarios.py` lists.

Capacity is the highest load at which 95 % of the requests meet the SLO without admission control, over three seeds.
Requests whose uncached input alone takes longer to prefill than the TTFT SLO are left out, because they miss it at any
load. The client library's `Selector` routes to the simulated servers in this process, without any delay.

AGENTS_TRACE, CHATS_TRACE and BENCH_WORKLOADS apply as in `make bench-admission`.
"""

from __future__ import annotations

import random
import sys
from dataclasses import dataclass, replace
from heapq import heappop, heappush
from itertools import count
from math import inf, sqrt
from typing import NamedTuple

from bench.llm_routing.admission.scenarios import SCENARIOS, Scenario
from bench.llm_routing.fleet import MIN_STEP_SECONDS
from bench.llm_routing.results import Outcome
from bench.llm_routing.servers import FLEET_SIZE
from bench.llm_routing.settings import read_names, read_trace_paths
from bench.llm_routing.workloads import Run, TracePaths, Turn, User
from bench.report import Report
from lab.llm.profile import PROFILE
from lab.llm.prompts import BLOCK_TOKENS, TOKENS_PER_WORD, chat_body
from lab.sim.server import Request, Server
from trimtab.balancer.selector import Selector
from trimtab.balancer.ticket import Ticket
from trimtab.contract import Endpoint, Ranking

TARGET_ATTAINMENT = 0.95
SEEDS = (1, 2, 3)
SEARCH_FACTOR = 2.0
"""The search covers the listed capacity divided and multiplied by this factor."""
BISECTIONS = 6
"""Enough for a resolution of 2 %, which is less than the seeds differ."""
MIN_SECONDS = 90.0
"""In a shorter run, the servers' queues absorb a load that they could not sustain."""


class Capacity(NamedTuple):
    """The highest load that the fleet serves within the SLO, and the mean number of requests in flight at that load."""

    load: float
    in_flight: float


@dataclass
class _Call:
    user: User
    ticket: Ticket
    outcome: Outcome


class Simulation:
    """One run through Trimtab's routing rule, without HTTP and without a real clock."""

    def __init__(self, run: Run, engine_type: type[Server]) -> None:
        self._run = run
        self._now = 0.0
        self._ids = count()
        self._due: list[tuple[float, int, Turn, User]] = []
        self._calls: dict[int, _Call] = {}
        self._outcomes: list[Outcome] = []
        profile = replace(PROFILE, kv_cache_tokens=run.workload.kv_cache_tokens)
        self._servers = {f"server-{n}": engine_type(profile, on_finish=self._on_finish) for n in range(FLEET_SIZE)}
        cache_words = run.workload.kv_cache_tokens // TOKENS_PER_WORD
        rows = tuple(Endpoint(name, name, 1, 1 / FLEET_SIZE, "ok", cache_tokens=cache_words) for name in self._servers)
        self._selector = Selector(clock=lambda: self._now, random=random.Random(run.name).random)
        self._selector.install((row.endpoint, row.weight) for row in rows)
        self._selector.configure_for(Ranking("llm", 1, 0.0, inf, None, False, rows, llm=True, prefix_aware=True))
        self.mean_in_flight = 0.0

    def play(self) -> list[Outcome]:
        """Play the run, and return the outcomes after the warm-up."""
        for user in self._run.users():
            self._schedule_next_turn(user)
        while self._due or self._calls:
            server_event_at = min(server.predict_next_event() for server in self._servers.values())
            due_at = self._due[0][0] if self._due else inf
            self._advance_to(min(due_at, max(server_event_at, self._now + MIN_STEP_SECONDS)))
            if due_at <= self._now:
                self._send_next_request()
        return [outcome for outcome in self._outcomes if outcome.at >= self._run.workload.warm_up_seconds]

    def _advance_to(self, to: float) -> None:
        workload = self._run.workload
        measured_seconds = max(min(to, workload.seconds) - max(self._now, workload.warm_up_seconds), 0.0)
        self.mean_in_flight += len(self._calls) * measured_seconds / (workload.seconds - workload.warm_up_seconds)
        self._now = to
        for server in self._servers.values():
            server.advance_to(to)

    def _schedule_next_turn(self, user: User) -> None:
        turn = next(user, None)
        if turn is not None and self._now + turn.pause_seconds < self._run.workload.seconds:
            heappush(self._due, (self._now + turn.pause_seconds, next(self._ids), turn, user))

    def _send_next_request(self) -> None:
        _, request_id, turn, user = heappop(self._due)
        ticket = self._selector.take(prompt=chat_body(request_id, turn.blocks, turn.input_tokens, turn.output_tokens))
        whole_blocks = turn.blocks[: turn.input_tokens // BLOCK_TOKENS]
        request = Request(self._now, turn.input_tokens, turn.output_tokens, turn.output_tokens, blocks=whole_blocks)
        self._calls[id(request)] = _Call(user, ticket, Outcome(self._now, turn.input_tokens, succeeded=True))
        self._servers[ticket.slot.name].submit(request)

    def _on_finish(self, request: Request) -> None:
        call = self._calls.pop(id(request))
        call.ticket.release()
        call.outcome.cached_tokens = request.cached_tokens
        call.outcome.ttft_seconds = request.first_token_at - request.at
        call.outcome.mean_itl_seconds = (self._now - request.first_token_at) / request.output_tokens
        self._outcomes.append(call.outcome)
        self._schedule_next_turn(call.user)


def is_feasible(outcome: Outcome) -> bool:
    """Return whether an idle server could prefill the request's uncached input within the TTFT SLO."""
    uncached_tokens = outcome.input_tokens - outcome.cached_tokens
    return uncached_tokens * PROFILE.prefill_seconds_per_token <= PROFILE.ttft_slo_seconds


def measure_load(scenario: Scenario, load: float, paths: TracePaths) -> tuple[float, float]:
    """Return the share of feasible requests within the SLO, and the mean number of requests in flight."""
    workload = replace(scenario.workload, load=load, seconds=max(scenario.workload.seconds, MIN_SECONDS))
    simulations = [Simulation(Run(workload, seed, paths), scenario.engine_type) for seed in SEEDS]
    feasible = [outcome for simulation in simulations for outcome in simulation.play() if is_feasible(outcome)]
    attainment = sum(outcome.within_slo for outcome in feasible) / len(feasible)
    return attainment, sum(simulation.mean_in_flight for simulation in simulations) / len(SEEDS)


def find_capacity(scenario: Scenario, paths: TracePaths) -> Capacity | None:
    """Bisect for the capacity. Return None if it lies outside the searched range."""
    listed = scenario.capacity_for(paths)
    low = listed / SEARCH_FACTOR
    high = upper_bound = listed * SEARCH_FACTOR
    capacity = None
    for _ in range(BISECTIONS):
        load = sqrt(low * high)
        attainment, in_flight = measure_load(scenario, load, paths)
        print(f"{scenario.workload.name} at {load:.3g}: {attainment:.1%} within the SLO", flush=True)
        if attainment >= TARGET_ATTAINMENT:
            low = load
            capacity = Capacity(load, in_flight)
        else:
            high = load
    return capacity if high < upper_bound else None


def main() -> int:
    paths = read_trace_paths()
    report = Report(f"Capacity (agents: {paths.agents or 'synthetic'}, chats: {paths.chats or 'synthetic'})")
    for name in read_names("BENCH_WORKLOADS", SCENARIOS):
        listed = SCENARIOS[name].capacity_for(paths)
        if (capacity := find_capacity(SCENARIOS[name], paths)) is None:
            report.check(f"{name}: capacity / listed capacity", None, f"within a factor of {SEARCH_FACTOR}", False)
        else:
            report.row(workload=name, capacity=capacity.load, in_flight=capacity.in_flight, listed=listed)
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
