"""Counts one service's inference requests, whether or not it has admission control. This module is pure."""

from collections import defaultdict
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from math import inf
from statistics import median_low

from trimtab.balancer.shared_state import REFUSAL_STATUSES
from trimtab_common.traffic_report import Activity, GatewayReport, ServerReport
from trimtab_gateway.capacity.record import Source
from trimtab_gateway.pool.health import HealthState
from trimtab_gateway.pool.pool import Pool
from trimtab_gateway.pool.server import Server
from trimtab_gateway.reporting.call_times import CallTimes, CallTiming
from trimtab_gateway.reporting.task_meter import TaskMeter
from trimtab_gateway.request.headers import Request
from trimtab_gateway.runtime import http_status
from trimtab_gateway.scheduling.assignment import ABORTED_STATUS, BUSY_STATUSES, Assignment

WINDOW_SECONDS = 60.0
"""What a server's rates cover at least. It equals the default of `signals.window`."""
BUCKET_SECONDS = 10.0
"""The steps in which that window moves. Smaller ones make each report cost more."""
SESSION_SECONDS = 300.0
"""How long a client may still return to its session. No protocol says when it is done."""
DOWNLOAD_SECONDS = 10.0
"""How long a client that has fetched a task may still come for its files. More delays a swap in a GPU pool."""
MAX_CLIENTS = 1000
"""The latest clients of each server that are remembered."""
SAMPLE_SECONDS = 2.0
"""The most time for which one sample of a server's count stands, since an idle gateway reports rarely."""
LONGEST_SECONDS = 1800.0
"""The longest request is remembered for one to two of these periods."""


@dataclass(slots=True)
class _CombinedCall:
    """One call to a server for several requests. `answered_at` and `seconds` are set once it has succeeded.

    Attributes:
        seconds: without its checks. A new server's first ones would look like slower requests, and start more servers.
    """

    assignment: Assignment
    size: int
    answered_at: float | None = None
    seconds: float = 0.0


class TrafficMeter:
    """The requests since the last report, and the open ones. Times are monotonic.

    Attributes:
        downloads: the requests that have ended as work, but whose clients still receive the response.
        is_enabled: whether a controller reads the reports. If not, new requests are not counted.
        on_activity: called when there is something new to report.
    """

    def __init__(self, pool: Pool, now: float) -> None:
        self._pool = pool
        self._waiting: dict[Hashable, Request] = {}
        self._running: dict[Hashable, tuple[Request, Assignment]] = {}
        self._members: dict[Hashable, tuple[Request, _CombinedCall]] = {}  # of combined calls, while they hold no slot
        self._calls: dict[Hashable, _CombinedCall] = {}  # the running ones, by leader
        self._call_times = CallTimes()
        self._has_combined = False
        self._started_with_queue: set[Hashable] = set()
        self._follow_ups: dict[Hashable, tuple[Request, Assignment]] = {}  # such as polls and event streams
        self._sockets: set[Hashable] = set()  # without a stated slot, nothing shows whether they work
        self._counts = defaultdict[str, float](float)
        self._activity = defaultdict[str, Activity](Activity)
        self._buckets: dict[float, defaultdict[str, Activity]] = {}
        self._expected_until = defaultdict[str, dict[str, float]](dict)  # by endpoint and client
        self._tasks = TaskMeter(pool, self._counts, self._activity)
        self._longest = defaultdict[float, float](float)
        self._longest_seconds = 0.0
        self._uploads = 0
        self._reported_at = now
        self.downloads: set[Assignment] = set()
        self.is_enabled = True
        self.on_activity: Callable[[], None] = lambda: None

    def count_uploads(self, change: int) -> None:
        """Count a request that begins or ends the wait for its body."""
        self._uploads += change
        self.on_activity()

    def record_arrival(self, key: Hashable, request: Request) -> None:
        """Note any request. The caller must call `record_end` with the same key."""
        if self.is_enabled and self._pool.routes.classify(request).is_inference:
            self._waiting[key] = request
            if request.is_websocket and not _has_stated_slots(self._pool):
                self._sockets.add(key)
            else:
                self._counts["arrivals"] += not request.is_retry
            self.on_activity()

    def record_start(self, key: Hashable, request: Request, assignment: Assignment) -> None:
        """Note that a request has a server."""
        self._waiting.pop(key, None)
        if not self.is_enabled:
            return
        if self._pool.routes.classify(request).is_inference:
            self._running[key] = request, assignment
            if self._has_combined and self._waiting:
                self._started_with_queue.add(key)
        elif request.holder is not None:
            self._follow_ups[key] = request, assignment
            self._expect_client(request, assignment, assignment.ticket.started)
            self.on_activity()

    def record_call_start(self, leader: Hashable, other_members: Sequence[Hashable]) -> None:
        """Note that waiting requests share the call of a request that has just started. They hold no slot."""
        if leader not in self._running:
            return
        self._has_combined = True
        self._started_with_queue.discard(leader)
        call = _CombinedCall(self._running[leader][1], 1 + len(other_members))
        self._calls[leader] = call
        for key in other_members:
            if (request := self._waiting.pop(key, None)) is not None:
                self._members[key] = request, call

    def record_call_end(self, leader: Hashable, other_members: Sequence[Hashable], timing: CallTiming | None) -> None:
        """Count the time of a call that has ended. Without a timing it has failed, and its members wait again."""
        call = self._calls.pop(leader, None)
        if call is None:
            return
        request, assignment = self._running.pop(leader)
        self._members[leader] = request, call
        ended_at = assignment.worked_until
        self._add_busy_time(assignment, ended_at, is_socket=False)
        members = [key for key in (leader, *other_members) if key in self._members]
        if timing is not None:
            call.answered_at = ended_at
            call.seconds = timing.seconds
            self._count_riders(assignment, len(members) - 1)
            self._time_call(request, call.size, timing, had_queue=True)
        else:
            self._waiting.update((key, self._members.pop(key)[0]) for key in members)

    def record_refusal(self, key: Hashable) -> None:
        """Count a request that has waited in vain."""
        if request := self._waiting.get(key):
            self._count_refusal(request)

    def _count_refusal(self, request: Request) -> None:
        """Count unmet demand. A job returns to its queue instead, and will arrive again."""
        self._counts["refusals" if request.traffic.has_caller else "returned_jobs"] += 1

    def record_end(self, key: Hashable, arrived_at: float, now: float) -> None:
        """Count a request's outcome."""
        if key in self._members:
            self._record_member_end(*self._members.pop(key), arrived_at)
        else:
            self._record_lone_end(key, arrived_at, now)

    def _record_lone_end(self, key: Hashable, arrived_at: float, now: float) -> None:
        is_socket = key in self._sockets
        self._sockets.discard(key)
        had_queue = key in self._started_with_queue
        self._started_with_queue.discard(key)
        running = self._running.pop(key, None)
        routed = running or self._follow_ups.pop(key, None)
        if routed is None:
            self._waiting.pop(key, None)
            return
        request, assignment = routed
        if running is None:
            clients = self._expected_until[assignment.engine.endpoint]
            clients[_client_of(request)] = max(clients.get(_client_of(request), now), now + DOWNLOAD_SECONDS)
            return
        if request.holder is not None:
            self._expect_client(request, assignment, now)
        answered_at = min(request.answered_at, now)
        activity = self._add_busy_time(assignment, answered_at, is_socket=is_socket)
        seconds = answered_at - assignment.ticket.started
        if assignment.task is not None:
            late_at = arrived_at + self._pool.target_seconds if request.traffic.has_caller else inf
            self._tasks.follow(assignment.task, assignment.engine, late_at, submission_seconds=seconds)
            return
        activity.finished += 1
        activity.finished_seconds += seconds
        status = assignment.outcome
        if status in REFUSAL_STATUSES:
            self._count_refusal(request)
        elif not status or status >= http_status.INTERNAL_SERVER_ERROR:
            self._counts["failures"] += 1
            activity.failed += bool(status)  # an impatient client says nothing about the server
        elif status >= http_status.BAD_REQUEST:
            activity.rejected += status not in BUSY_STATUSES and status != ABORTED_STATUS
        elif not is_socket:
            self._counts["completed_seconds"] += seconds
            self._count_completion(request, assignment, arrived_at, answered_at)
            if self._has_combined:
                self._time_call(request, 1, CallTiming(seconds), had_queue=had_queue)

    def _record_member_end(self, request: Request, call: _CombinedCall, arrived_at: float) -> None:
        """Count a member of a call as a request of its own, which took an equal share of the server's time."""
        activity = self._activity[call.assignment.engine.endpoint]
        activity.finished += 1
        if call.answered_at is None:  # its client has left
            self._counts["failures"] += 1
            self._count_riders(call.assignment, 1)
            return
        seconds = call.seconds / call.size
        activity.finished_seconds += seconds
        self._counts["completed_seconds"] += seconds
        self._count_completion(request, call.assignment, arrived_at, call.answered_at)

    def _count_completion(
        self, request: Request, assignment: Assignment, arrived_at: float, answered_at: float
    ) -> None:
        self._counts["completions"] += 1
        if self._has_combined:
            self._counts["response_seconds"] += max(answered_at - arrived_at, 0.0)
        if request.traffic.has_caller:
            activity = self._activity[assignment.engine.endpoint]
            activity.timed += 1
            activity.timed_seconds += answered_at - assignment.ticket.started
            self._counts["late"] += answered_at - arrived_at > self._pool.target_seconds

    def _count_riders(self, assignment: Assignment, riders: int) -> None:
        self._counts["riders"] += riders
        self._activity[assignment.engine.endpoint].riders += riders

    def _time_call(self, request: Request, members: int, timing: CallTiming, *, had_queue: bool) -> None:
        self._counts["shareable_seconds"] += self._call_times.record(request, members, timing, had_queue=had_queue)

    def _expect_client(self, request: Request, assignment: Assignment, now: float) -> None:
        """Note how long a bound request's client may return. One with a task is done once it has fetched it."""
        classification = self._pool.routes.classify(request)
        names_result = request.holder is not None and not (request.holder.is_session or classification.is_inference)
        is_fetch = classification.route.awaits_task or (names_result and assignment.engine.state.tasks.were_seen)
        ends_with_task = (is_fetch or assignment.task is not None) and not self._pool.settings.sticky
        clients = self._expected_until[assignment.engine.endpoint]
        clients.pop(_client_of(request), None)
        clients[_client_of(request)] = now + (DOWNLOAD_SECONDS if ends_with_task else SESSION_SECONDS)
        while len(clients) > MAX_CLIENTS:
            del clients[next(iter(clients))]

    def _add_busy_time(self, assignment: Assignment, until: float, *, is_socket: bool) -> Activity:
        """Count a request's time since the last report, and return its server's activity."""
        started_at = assignment.ticket.started
        self._longest_seconds = max(self._longest_seconds, until - started_at)
        activity = self._activity[assignment.engine.endpoint]
        seconds = max(until - max(started_at, self._reported_at), 0.0)
        activity.busy_seconds += seconds
        if not is_socket:
            self._counts["busy_seconds"] += seconds
        return activity

    def take_report(self, now: float, task_observers: int = 1) -> tuple[GatewayReport, dict[str, float]]:
        """Return the current state, and by how much each total has grown since the last call.

        Args:
            task_observers: the gateways that see the servers' tasks.
        """
        servers = defaultdict[str, ServerReport](ServerReport)
        for key, (request, assignment) in self._running.items():
            self._add_busy_time(assignment, min(request.answered_at, now), is_socket=key in self._sockets)
            servers[assignment.engine.endpoint].requests += 1
            servers[assignment.engine.endpoint].sockets += key in self._sockets
        self._add_tasks(servers, now, task_observers)
        self._add_state(servers, now)
        for server in self._pool.servers:
            if server.health.state is HealthState.STALLED:
                servers[server.endpoint].is_stalled = True
        self._add_rates(servers, now)

        report = GatewayReport(1, len(self._waiting), servers=dict(servers), longest_seconds=self._take_longest(now))
        report.transfers = self._uploads + len(self.downloads)
        report.riders = len(self._members)
        report.slots, report.slots_source = _typical_slots(self._pool)
        started = (request for request, _ in (*self._running.values(), *self._members.values()))
        for request in (*self._waiting.values(), *started):
            report.open_jobs += not request.traffic.has_caller
            report.open_leased += not request.traffic.takes_limit
        report.open_jobs += sum(engine.state.tasks.jobs for engine in self._pool.members.all_engines)
        counts = {name: count for name, count in self._counts.items() if count}
        self._counts.clear()
        self._reported_at = now
        return report, counts

    def _add_tasks(self, servers: defaultdict[str, ServerReport], now: float, observers: int) -> None:
        """Add the work whose submission has been answered."""
        self._longest_seconds = max(self._longest_seconds, self._tasks.count_progress(now))
        for engine in self._pool.members.all_engines:
            tasks = engine.state.tasks
            if not tasks.unfinished:
                continue
            # A server's count includes the other gateways' requests, and "busy" also this one's.
            capacity = engine.state.capacity
            requests = engine.stats.fleet_requests() - (0 if capacity.has_no_queue else engine.stats.in_flight)
            own = tasks.own
            others = max(round(tasks.unfinished - own - max(requests, 0)), 0)
            servers[engine.endpoint].tasks += own + others
            servers[engine.endpoint].own_tasks += own
            if observers == 1:  # so no other gateway accounts for them
                slots = min(others, max(capacity.slots - own, 0))
                self._tasks.add_busy_time(engine, slots * min(now - self._reported_at, SAMPLE_SECONDS))

    def _add_state(self, servers: defaultdict[str, ServerReport], now: float) -> None:
        """Mark the servers that have a live session, or a result that its client has yet to receive."""
        for endpoint, clients in list(self._expected_until.items()):
            if max(clients.values()) <= now:
                del self._expected_until[endpoint]
        connected = (assignment.engine.endpoint for _, assignment in self._follow_ups.values())
        unfetched = (engine.endpoint for engine in self._pool.engines if engine.state.tasks.has_unfetched(now))
        sending = (assignment.engine.endpoint for assignment in self.downloads)
        for endpoint in (*self._expected_until, *connected, *unfetched, *sending):
            servers[endpoint].has_state = True

    def _add_rates(self, servers: defaultdict[str, ServerReport], now: float) -> None:
        """Move the latest activity into the window, and add each server's rates."""
        bucket_at = now // BUCKET_SECONDS * BUCKET_SECONDS
        since = bucket_at - WINDOW_SECONDS
        self._buckets = {at: bucket for at, bucket in self._buckets.items() if at >= since}
        newest = self._buckets.setdefault(bucket_at, defaultdict(Activity))
        for endpoint, activity in self._activity.items():
            newest[endpoint].add(activity)
        self._activity.clear()
        for bucket in self._buckets.values():
            for endpoint, activity in bucket.items():
                servers[endpoint].recent.add(activity, 1.0 / (now - since))

    def _take_longest(self, now: float) -> float:
        """Return the longest time on a server in this period and the one before."""
        period = now // LONGEST_SECONDS
        self._longest[period] = max(self._longest[period], self._longest_seconds)
        self._longest_seconds = 0.0
        for old in [each for each in self._longest if each < period - 1]:
            del self._longest[old]
        return max(self._longest.values())


def _has_stated_slots(pool: Pool) -> bool:
    settings = pool.settings
    return bool(settings.slots or (settings.admission and settings.admission.slots))


def _client_of(request: Request) -> str:
    return request.session or request.client_address


def _slots_of(server: Server) -> float:
    """Return the slots of all of a server's engines; 0 if they are unknown."""
    return sum(engine.state.slot_usage.slots or 0.0 for engine in server.engines)


def _typical_slots(pool: Pool) -> tuple[float, str]:
    """Return the median slots of the servers whose slots are most certain, and their source."""
    by_source = defaultdict[Source | None, list[Server]](list)
    for server in pool.health.serving():
        by_source[server.engines[0].state.slot_usage.source].append(server)
    known = ((median_low(map(_slots_of, by_source[source])), source.value) for source in Source if source in by_source)
    return next(known, (0.0, ""))
