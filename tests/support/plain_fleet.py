"""A scene of plain servers in virtual time, behind the gateway or behind least-connections."""

from collections import deque
from functools import partial
from random import Random

from bench.plain_fleets.scenes import Job
from bench.simulated_gateway.gateways import Timeline
from trimtab.balancer.shared_state import SharedState
from trimtab_gateway.admission.exchange import RECHECK_SECONDS
from trimtab_gateway.pool.membership import Member, StaticMembership
from trimtab_gateway.pool.settings import ServiceSettings
from trimtab_gateway.request.headers import Request
from trimtab_gateway.request.traffic import INTERACTIVE, JOB
from trimtab_gateway.services.service import Service, Shared

FAILURE_SECONDS = 0.002


class Server:
    """Runs `slots` jobs at once or as a batch, and queues the others."""

    def __init__(self, timeline, scene, speed):
        self._timeline = timeline
        self._waiting = deque()
        self._running = 0
        self.scene = scene
        self.speed = speed
        self.requests = self.most_requests = 0
        self.has_conflict = lambda: False
        self.starts = []  # when each job started, and its length

    def submit(self, seconds, on_end):
        self.requests += 1
        self.most_requests = max(self.most_requests, self.requests)
        if not self.speed:
            self._timeline.call_later(FAILURE_SECONDS, partial(self._answer, on_end, 500))
            return
        if self.has_conflict() or (self.scene.is_refusing and self._running >= self.scene.slots):
            self._timeline.call_later(FAILURE_SECONDS, partial(self._answer, on_end, 409))
            return
        self._waiting.append((seconds, on_end))
        self._start()

    def _start(self, *, has_waited=False):
        scene = self.scene
        if scene.is_batching and self._waiting and not self._running:
            if len(self._waiting) < scene.slots and scene.has_batch_window and not has_waited:
                self._timeline.call_later(scene.batch_window_seconds, partial(self._start, has_waited=True))
                return
            batch = [self._waiting.popleft() for _ in range(min(len(self._waiting), scene.slots))]
            self._run(scene.batch_seconds([seconds for seconds, _ in batch]), batch)
        while not scene.is_batching and self._waiting and self._running < scene.slots:
            job = self._waiting.popleft()
            self._run(job[0], [job])

    def _run(self, seconds, jobs):
        self._running += 1
        self.starts += [(self._timeline.monotonic(), length) for length, _ in jobs]
        self._timeline.call_later(seconds / (self.speed or 1.0), partial(self._end, jobs))

    def _end(self, jobs):
        self._running -= 1
        for _, on_end in jobs:
            self._timeline.call_later(0.0, partial(self._answer, on_end, 200))
        self._start()

    def _answer(self, on_end, status):
        self.requests -= 1
        on_end(status)


class Proxy:
    """Plays jobs on a scene's servers. `results` has each job's arrival, status and latency."""

    def __init__(self, scene):
        self.timeline = Timeline()
        self._scene = scene
        self.servers = [Server(self.timeline, scene, speed) for speed in scene.speeds]
        self.results = []

    def play(self, jobs, seconds):
        scene = self._scene
        faulty = self.servers[scene.faulty_server]
        fault = partial(setattr, faulty, "speed", scene.speed_after_fault(scene.faulty_server))
        self.timeline.call_later(scene.fault_at_share * seconds, fault)
        for job in jobs:
            self.timeline.call_later(job.at_seconds, partial(self.send, job))
        self.timeline.run()
        return self

    def record(self, job, status):
        self.results.append((job.at_seconds, status, self.timeline.monotonic() - job.at_seconds))

    def latencies(self):
        return sorted(seconds for _, status, seconds in self.results if status == 200)

    def count(self, status):
        return sum(each == status for _, each, _ in self.results)


class LeastConnections(Proxy):
    def __init__(self, scene, max_requests=None):
        super().__init__(scene)
        self._max_requests = max_requests or 10**9
        self._waiting = deque()
        self._random = Random(0)

    def send(self, job):
        self._waiting.append(job)
        self._dispatch()

    def _dispatch(self):
        while self._waiting:
            working = (server for server in self.servers if server.speed)
            server = min(working, key=lambda each: (each.requests, self._random.random()))
            if server.requests >= self._max_requests:
                return
            job = self._waiting.popleft()
            server.submit(job.seconds, partial(self._end, job))

    def _end(self, job, status):
        self.record(job, status)
        self._dispatch()


class Gateway(Proxy):
    def __init__(self, scene, rules=None):
        super().__init__(scene)
        members = [Member(f"http://127.0.0.{number + 1}:80") for number in range(len(self.servers))]
        self.by_address = {f"127.0.0.{number + 1}:80": server for number, server in enumerate(self.servers)}
        state = SharedState("models/images", clock=self.timeline)
        state._selector._random = Random(1).random
        self.service = service = Service(state, None, Shared(clock=self.timeline, random=Random(0)))
        service.pool.sources = (StaticMembership("the scene", members),)
        service.pool.policy_settings = ServiceSettings(admission=rules)
        service.pool.update()
        self._rounds_due = set()
        service.hold_queue.on_change = lambda _: self._schedule_round(0.0)

    def send(self, job):
        _Call(self, job)

    def _schedule_round(self, seconds):
        if seconds not in self._rounds_due:
            self._rounds_due.add(seconds)
            self.timeline.call_later(seconds, partial(self._run_round, seconds))

    def _run_round(self, delay_seconds):
        self._rounds_due.remove(delay_seconds)
        queue = self.service.hold_queue
        claims = queue.start_round()
        queue.settle(claims, queue.grant_locally(claims), self.timeline.monotonic())
        if queue.waiters:
            self._schedule_round(0.0 if queue.needs_another_round else RECHECK_SECONDS)


class Forwarder:
    """Keeps a gateway's `job_slots` jobs open until a time. `results` has each job's end, status and service time."""

    POLL_SECONDS = 0.2
    TURNAROUND_SECONDS = 0.008

    def __init__(self, gateway, draw_seconds, until):
        self._gateway = gateway
        self._timeline = gateway.timeline
        self._draw_seconds = draw_seconds
        self._until = until
        self._slots = self._open = 0
        self.results = []
        self._poll()

    def record(self, job, status):
        self.results.append((self._timeline.monotonic(), status, job.seconds))
        self._timeline.call_later(self.TURNAROUND_SECONDS, partial(self._fill, 1))

    def _poll(self):
        self._slots = self._gateway.service.hold_queue.job_slots
        self._fill(0)
        if self._timeline.monotonic() < self._until:
            self._timeline.call_later(self.POLL_SECONDS, self._poll)

    def _fill(self, ended):
        self._open -= ended
        while self._open < self._slots and self._timeline.monotonic() < self._until:
            self._open += 1
            _Call(self._gateway, Job(self._timeline.monotonic(), self._draw_seconds()), self)


class _Call:
    def __init__(self, gateway, job, forwarder=None):
        self._gateway = gateway
        self._record = (forwarder or gateway).record
        self._job = job
        self._queue = queue = gateway.service.hold_queue
        self._request = Request(
            {":method": "POST", ":path": "/predict"}, has_body=True, traffic=JOB if forwarder else INTERACTIVE
        )
        self._waiter = queue.arrive(self, self._request)
        queue.admit(self._waiter, queue.need_of(self._waiter, sees_first_token=True), None)

    def on_admitted(self, endpoint):
        self._assignment = self._gateway.service.scheduler.assign(self._request, {}, endpoint=endpoint)
        self._gateway.by_address[self._assignment.address].submit(self._job.seconds, self._on_response)

    def on_refused(self, *_):
        self._end(429)

    def _on_response(self, status):
        self._assignment.on_response(status, "", 1)
        self._assignment.finish()
        self._end(503 if self._assignment.was_excess else status)

    def _end(self, status):
        self._queue.leave(self._waiter, succeeded=status == 200)
        self._record(self._job, status)
