"""What all gateways together report about one service's inference requests. Probes and polls are never among them.

How work from queues is counted:

- An HTTP job arrives when a gateway takes it from Redis, which happens only when a slot is about to be free. From then
  on it is `waiting` or `running` like any request. Until then, it is only in `ServiceSnapshot.jobs` (`depth` or `due`).
  So the submissions are the growth of `arrivals` and `depth`, less that of `returned_jobs`, and the open work is
  `open_requests` plus `depth`. That queue's `in_flight` is already part of `open_requests`.
- A queue worker's request with a lease counts in the same way, with `ServiceSnapshot.queue`. A worker that calls its
  server directly is only in that queue's `in_flight`, and `open_leased` says how much of that is counted here.
- A task arrives when submitted, and is `running` until it ends, also in its server's queue. With stated or reported
  slots, both sums of seconds leave out its time in that queue.

Each member of a combined call arrives, ends and is late by itself. The call is `running`, and adds to the seconds,
as one request.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

NO_GATEWAY = "no gateway reports its requests"


@dataclass(frozen=True, slots=True)
class TrafficTotals:
    """Counters that only grow, also when gateways restart. Compare two only if their `since` is equal.

    Args:
        since: the Unix time at which Redis began to count.
        arrivals: includes refused requests, but not a client's declared retries.
        completions: the requests that a server has answered with a status below 400.
        failures: those that it has answered with 5xx, or not at all. Other 4xx are in neither.
        refusals: those that the gateway or a server has refused for load, or whose client left while they waited.
        busy_seconds: the time that requests have spent on servers, including the running ones so far. Without known
            slots, it includes their wait in a server's own queue.
        completed_seconds: the part of that which belongs to `completions`, added when they end.
        late: the completions with a waiting caller that took longer than `slo.latency`, including their wait.
        returned_jobs: the refused jobs, which arrive again, and are not in `refusals`.
        riders: the completions and failures that shared another request's call to a server.
        shareable_seconds: the part of `busy_seconds` that larger combined calls would have saved.
        response_seconds: the whole time of `completions`, with their wait, at gateways that have combined requests.
    """

    since: float = 0.0
    arrivals: int = 0
    completions: int = 0
    failures: int = 0
    refusals: int = 0
    busy_seconds: float = 0.0
    completed_seconds: float = 0.0
    late: int = 0
    returned_jobs: int = 0
    riders: int = 0
    shareable_seconds: float = 0.0
    response_seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class EndpointTraffic:
    """One server's work.

    Args:
        running: its open requests, jobs and tasks.
        has_state: whether it has a live session, or a result that its client may not have received.
        is_stalled: whether it answers nothing while its peers do.
        tasks: the tasks among `running`.
        sockets: the WebSockets among `running` that hold no stated slot. They may be idle, so they add to neither the
            arrivals, the completions nor the seconds. One on a cheap route is only state.
        ended_tasks: how many of the `tasks` have probably ended already. A polled task counts until a poll is overdue.
    """

    running: int = 0
    has_state: bool = False
    is_stalled: bool = False
    tasks: int = 0
    sockets: int = 0
    ended_tasks: int = 0

    @property
    def is_idle(self) -> bool:
        """Whether removing the server would lose nothing."""
        return not (self.running or self.has_state)


@dataclass(frozen=True, slots=True)
class Traffic:
    """The gateways' latest reports, which are about a second old.

    Args:
        waiting: the requests and jobs in the gateways, also during a cold start.
        running: the requests, jobs and tasks on the servers, including stalled ones.
        open_jobs: the HTTP jobs among those two.
        open_leased: the queue workers' requests among them.
        slots: how many requests one replica runs at once; None while that is unknown.
        slots_source: `stated`, `reported` or `learned`; empty without `slots`.
        longest_seconds: the longest time on a server in the last 30 to 60 minutes, including running requests.
        endpoints: by `Instance.endpoint`. An idle, healthy server is left out.
        missing: why some traffic may not be counted; empty if all is. The figures are then lower bounds, which may add
            replicas but must not remove any.
        transfers: the requests that are only being uploaded or downloaded. They keep a service awake, but are no work.
        riders: the requests that share a running request's call now. They are neither `waiting` nor `running`.
        rider_rps: the recent rate of the requests that shared another request's call.
    """

    totals: TrafficTotals = TrafficTotals()
    waiting: int = 0
    running: int = 0
    open_jobs: int = 0
    open_leased: int = 0
    slots: float | None = None
    slots_source: str = ""
    longest_seconds: float = 0.0
    endpoints: Mapping[str, EndpointTraffic] = field(default_factory=dict)
    missing: str = ""
    transfers: int = 0
    riders: int = 0
    rider_rps: float = 0.0

    @property
    def is_complete(self) -> bool:
        """Whether every gateway has reported all of its requests."""
        return not self.missing

    @property
    def open_requests(self) -> int:
        """The work that has arrived and not ended."""
        return self.waiting + self.running + self.riders

    @property
    def open_tasks(self) -> int:
        """The tasks among `running`."""
        return sum(each.tasks for each in self.endpoints.values())

    @property
    def open_sockets(self) -> int:
        """The WebSockets among `running` that hold no stated slot."""
        return sum(each.sockets for each in self.endpoints.values())

    @property
    def stalled_servers(self) -> int:
        """The number of servers that answer nothing while their peers do."""
        return sum(each.is_stalled for each in self.endpoints.values())

    def on(self, endpoint: str | None) -> EndpointTraffic:
        """Return one server's work."""
        return self.endpoints.get(endpoint or "", EndpointTraffic())
