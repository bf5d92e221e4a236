"""A fleet that serves a real queue on the pods of a real control plane: what the limit, the weights and the HPA act on.

Ready pods contribute their slots to one FIFO pool, and serving takes virtual time. metrics.k8s.io and the exporter
report slot utilisation, and latency is measured, so the loop is closed through every real component.
"""

from collections import deque

from acceptance_world import SIGNALS
from support.eventually import PATIENCE_SECONDS, eventually

from trimtab import RequestQueue
from trimtab.contract import Keys

SLOTS, SERVICE_SECONDS = 4, 0.15
LOW, HIGH = 20.0, 90.0
"""Requests/s: two pods at 38 %, and six at 56 %; the HPA aims at 60 %."""
TARGET = 60
ENOUGH = 6
STEPS_PER_SECOND = 20
"""The resolution of the simulation. The service time is a whole number of steps."""
SERVICE_STEPS = round(SERVICE_SECONDS * STEPS_PER_SECOND)
MOST_IN_HAND = 200
"""Requests that the workers hold at once, whatever the limit allows."""
LONGEST_PHASE_SECONDS = 90
"""Virtual time after which a condition that has not come true is a failure."""


class Fleet:
    """Producer, workers and meters of one world, stepped in virtual time. A context manager.

    The HPA controller runs in real time, so each virtual second waits until it has read that second's metrics.
    """

    def __init__(self, world, default_limit):
        self.world = world
        self.rate = LOW
        self.response = SERVICE_SECONDS
        self.fullness = 0.0
        self.waiting = 0
        self.seen = []
        """(limit, weights) as published, after each second."""
        self._queue = RequestQueue(
            world.key(),
            name="web_jobs",
            redis=world.settings().redis_url,
            default_limit=default_limit,
            max_length=100_000,
            timeout_seconds=PATIENCE_SECONDS,
            _clock=world.clock,
        )
        self._step = 0
        self._arrivals_due = 0.0
        self._taken = deque()
        """(job, step at which it was taken) of requests that wait for a slot."""
        self._serving = deque()
        """(job, step at which it was taken, step at which it ends)."""
        self._busy_cores = 0.0
        self._metrics_read = False
        world.cluster.metrics.set(world.namespace, "*", self._cores_per_pod, 0.5 * 2**30)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._queue.release([job for job, *_ in (*self._taken, *self._serving)])
        self._queue.close()

    def load(self, rate):
        self.rate = rate

    def drained(self):
        return self.waiting < 20

    def run(self, seconds, daemon=None):
        """Serve load for some virtual seconds. After each, the daemon (if any) ticks and updates the limit."""
        for _ in range(seconds):
            self._serve_one_second()
            if daemon:
                daemon.tick(after_seconds=0)
                daemon.app.turn()
            self._record_published()
            self._await_kubernetes()

    def run_until(self, condition, daemon=None):
        """Serve until the condition holds at the end of a second."""
        for _ in range(LONGEST_PHASE_SECONDS):
            self.run(1, daemon)
            if condition():
                return
        raise AssertionError((self.world.ready(), self.world.bounds(), self.waiting, self.fullness, self.seen[-1]))

    def _pods(self):
        return max(1, len(self.world.cluster.kubelet.ready_pods(self.world.namespace)))

    def _cores_per_pod(self, _pod):
        self._metrics_read = True
        return min(1.0, self._busy_cores / self._pods())

    def _serve_one_second(self):
        pods = self._pods()
        completed = sum(self._serve_one_step(SLOTS * pods) for _ in range(STEPS_PER_SECOND))
        self._busy_cores = completed * SERVICE_SECONDS / SLOTS
        self.fullness = min(1.0, self._busy_cores / pods)
        self.waiting = self._queue.inspect().waiting
        self.world.exporter.set((self.response, self.fullness, completed / pods))

    def _serve_one_step(self, slots):
        """Advance by one step, and return how many requests were completed."""
        self.world.clock.advance(1 / STEPS_PER_SECOND)
        self._step += 1
        arrivals, self._arrivals_due = divmod(self._arrivals_due + self.rate / STEPS_PER_SECOND, 1)
        if arrivals:
            self._queue.enqueue_many([b""] * int(arrivals))
        results = []
        while self._serving and self._serving[0][2] <= self._step:
            job, taken_at, _ = self._serving.popleft()
            results.append((job, b""))
            self.response += 0.05 * ((self._step - taken_at) / STEPS_PER_SECOND - self.response)
        room = MOST_IN_HAND - len(self._taken) - len(self._serving)
        self._taken.extend((job, self._step) for job in self._queue.complete_many(results, take=room))
        while self._taken and len(self._serving) < slots:
            self._serving.append((*self._taken.popleft(), self._step + SERVICE_STEPS))
        return len(results)

    def _record_published(self):
        keys = Keys(self.world.key())
        weights = {k: float(w) for k, w in self.world.redis.zrange(keys.weights, 0, -1, withscores=True)}
        limit = self.world.redis.get(keys.limit)
        self.seen.append((None if limit is None else int(limit), weights))

    def _await_kubernetes(self):
        if self.world.hpa():
            self._metrics_read = False
            eventually(lambda: self._metrics_read, every_seconds=0.01)
        eventually(lambda: self.world.ready() == self.world.replicas())


def policy(world, **scaling):
    world.policy(
        least=(2, ENOUGH),
        most=(8, 8),
        sections={
            "signals": {**SIGNALS, "cpu": SIGNALS["utilisation"]},
            "concurrency": {"queue": "web_jobs", "perInstance": SLOTS, "min": 2, "max": 64, "adaptive": True},
            "slo": {"latency": "600ms", "errors": "5%"},
            "routing": {"slowStart": "2s", "validFor": "5s"},
        },
        cpu={"target": TARGET},
        memory=None,
        steps={"replicas": 2, "every": "1s", "lowerEvery": "4s"},
        **scaling,
    )


def direction_changes(values, slack=0.0):
    """How often a series turns round; moves within `slack` (a ratio) of its last extreme are none."""
    turns, direction, extreme = 0, 0, None
    for value in values:
        if extreme is None:
            extreme = value
        elif direction >= 0 and value > extreme:
            direction, extreme = 1, value
        elif direction <= 0 and value < extreme:
            direction, extreme = -1, value
        elif abs(value - extreme) > slack * abs(extreme):
            turns, direction, extreme = turns + 1, -direction, value
    return turns
