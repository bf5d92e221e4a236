"""A fluid model of a queue and its servers, without noise, under the real tick and per-second limiter."""

from collections import Counter, deque
from dataclasses import dataclass, replace
from math import ceil, inf, log2

from support.counted import counted

from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.signals import Signal
from trimtab_controller.decide.concurrency.controller import limit_inputs, may_be_set_each_second
from trimtab_controller.decide.decide import decide
from trimtab_controller.decide.view import build_view
from trimtab_controller.limiter.decision import LimitState, LimitView, next_limit_move
from trimtab_controller.model.sample import IDLE, Fresh
from trimtab_controller.model.snapshot import (
    Attempts,
    Instance,
    Known,
    Published,
    QueueCounters,
    QueueView,
    ServiceSnapshot,
)
from trimtab_controller.model.state import PolicyState

FAILURES_PER_SLOT = 10.0
"""How often a second a slot fails if its requests are refused."""


@dataclass
class Servers:
    """Each runs `slots` requests at once, and queues further ones, or refuses them with the status `refusal`."""

    count: int = 4
    slots: float = 5
    work_seconds: float = 0.5
    batch_slowdown: float = 0.0
    refusal: int = 0
    bad_share: float = 0.0
    flaky_share: float = 0.0
    is_down: bool = False
    memory: float = 0.1


class LimitedService:
    """Workers keep up to `demand` requests in flight. `observed` overrides fields of each tick's snapshot."""

    def __init__(self, servers=None, *, slo=None, **concurrency):
        self.servers = servers or Servers()
        self.edit(slo=slo, **concurrency)
        self.limit = self.policy.spec.concurrency.perInstance * self.servers.count
        self.demand = inf
        self.observed = dict
        self.corrupt = lambda counters: counters
        self.now = 1500.0
        self.state = PolicyState()
        self.plans = []
        self.reasons = []
        self._limiter = LimitState()
        self._inputs = None
        self._totals = Counter()
        self._histogram = Counter()
        self._window = deque(maxlen=45)

    def edit(self, *, slo=None, **concurrency):
        spec = {"instances": {"selector": {"app": "m"}}, "signals": {"preset": "fastapi"}, "concurrency": concurrency}
        spec |= {"slo": {"latency": slo}} if slo else {}
        header = {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": {"name": "m", "namespace": "models"}}
        self.policy = LoadPolicy.model_validate(header | {"spec": spec})

    def run(self, seconds):
        """Return the limit after each second."""
        limits = []
        has_limiter = may_be_set_each_second(self.policy)
        for _ in range(seconds):
            self._work()
            if self.now % 15 == 0:
                self._tick()
            if has_limiter:
                view = LimitView(self.limit, self._inspect())
                move, self._limiter = next_limit_move(self.policy, view, self._inputs, self._limiter, self.now)
                if move is not None:
                    self.limit = move.after
                    self.reasons.append(move.why)
            limits.append(self.limit)
        return limits

    def _work(self):
        servers = self.servers
        in_flight = min(self.limit, self.demand)
        running = 0 if servers.is_down else min(in_flight, servers.count * servers.slots)
        accepted = running if servers.refusal or servers.is_down else in_flight
        rps = running / servers.work_seconds / (1.0 + servers.batch_slowdown * running / servers.count)
        refused = FAILURES_PER_SLOT * (in_flight - accepted)
        failed = rps * (servers.bad_share + servers.flaky_share)
        self._totals.update(completions=rps - failed, failures=failed, released=refused, dead=rps * servers.bad_share)
        self._totals.update(slots_seconds=in_flight, service_seconds=accepted)
        if rps:
            self._histogram[ceil(4 * log2(1000 * accepted / rps))] += rps - failed
        errors = 0.0 if servers.refusal == 429 else refused
        self._window.append((rps + errors, rps * servers.flaky_share + errors, accepted))
        self.now += 1.0

    def _inspect(self):
        totals = {name: round(total) for name, total in self._totals.items()}
        histogram = {bucket: round(count) for bucket, count in self._histogram.items()}
        queue = counted(at=self.now, in_flight=min(self.limit, self.demand), service=histogram, **totals)
        return replace(queue, counters=self.corrupt(queue.counters))

    def _tick(self):
        requests, errors, seconds = map(sum, zip(*self._window, strict=True))
        signals = {
            Signal.RATE: Fresh(requests / len(self._window) / self.servers.count, 1.0),
            Signal.MEMORY: Fresh(self.servers.memory, 1.0),
            Signal.ERRORS: Fresh(errors / requests, 1.0) if requests else IDLE,
            Signal.LATENCY: Fresh(seconds / requests, 1.0) if requests else IDLE,
        }
        instances = tuple(Instance(f"s{n}", f"http://s{n}", signals, ready=True) for n in range(self.servers.count))
        seen = self._inspect()
        counters = QueueCounters.select(seen.counters)
        queue = QueueView(100, seen.in_flight, has_counters=True, counters=counters)
        attempts = None
        if (rules := self.policy.spec.concurrency).output is not None:
            queue = QueueView(100, seen.in_flight)
            if rules.adaptive:
                attempts = Attempts(1.0, counters.completions, counters.failures + counters.released)
        published = Published(1, 1, self.limit, limit_reason="".join(self.reasons[-1:]))
        fields = {"published": Known(published), "queue": Known(queue), "external_attempts": attempts} | self.observed()
        self.snapshot = ServiceSnapshot(self.policy.key, self.now, instances, **fields)
        plan, self.state = decide(self.policy, self.snapshot, self.state)
        self._inputs = limit_inputs(build_view(self.policy, self.snapshot, self.state))
        self.plans.append(plan)
        self.limit = plan.publish.limit
        if not plan.publish.limit_carried:
            self.reasons += [str(change.reason) for change in plan.changes]
