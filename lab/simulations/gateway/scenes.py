"""A scene: the servers, traffic, flags and events of one run."""

from dataclasses import dataclass, fields
from typing import Any

from lab.models.servers.plain import ServerSpec

SERVER_EVENTS = ("restart_at", "join_at", "leave_at", "hang_at", "fail_at", "slow_at")
"""Each of these happens to a server of its own, starting with the fastest."""
DEPARTURES = ("drain_at", "vanish_at", "error_page_at")
"""Further such events, which only the scenes of `--departures` have."""
LIST_FAULTS = ("limit", "short", "reversed", "second-list", "rotated", "sorted", "shuffled", "mixed")
"""A server refuses long lists, omits an output, lists the numbered outputs in reverse, or adds a list about all inputs.
With status 200 and the right numbers, it may also move each output to the next input, sort the outputs by the inputs'
length, shuffle them, or let each depend on the input before it.
"""
LONGER_FACTOR = 10
MODEL_LOAD_REQUESTS = 3
"""The time to load a model, in mean requests."""


@dataclass(frozen=True)
class Scene:
    """Each default is the plainest value, so that shrinking only has to restore defaults."""

    seed: int = 0
    requests: int = 300
    work_seconds: float = 1.0  # of a mean request
    load: float = 0.7  # as a share of the capacity that the events leave

    # Servers; see `ServerSpec`
    servers: int = 2
    slots: int = 1
    kind: str = "queue"
    refusal_status: int = 503
    slowest_speed: float = 1.0  # the speeds are spread evenly between this and 1
    stops_on_disconnect: bool = False
    blocks_pages: bool = False
    warmup: float = 0.0  # in mean requests
    list_fault: str = ""  # one of `LIST_FAULTS`

    # Requests
    sigma: float = 0.0  # of their log-normal lengths
    size_sigma: float = 0.0  # of their bodies' log-normal sizes; 0 for bodies without padding
    size_correlation: float = 0.0  # between the logarithms of size and length
    second_route_cost: float = 0.0  # relative to the first route
    cached_share: float = 0.0
    models: int = 0  # the names in the bodies, which only the kind `swap` has to load
    uses_get: bool = False  # for inference
    has_polls: bool = False  # quick GETs beside the inference
    stream: bool = False
    bad_share: float = 0.0  # inputs that get 500 from any server
    invalid_share: float = 0.0  # the same with 422

    # Clients
    burst_size: int = 1
    workers_per_slot: float = 0.0  # a closed loop in place of random arrivals
    patience: float = 0.0  # in multiples of `longest_seconds`, as are `slo` and `timeout`
    retries: int = 0
    slow_upload_share: float = 0.0
    slow_download_share: float = 0.0
    transfer_seconds: float = 3.0  # the mean of either
    has_jobs: bool = False  # an endless backlog beside the requests

    # The load balancer
    states_slots: bool = False
    combine_limit: int = 0  # 0 for no `--combine`; otherwise the requests are embeddings
    slo: float = 0.0
    timeout: float = 0.0
    has_redis: bool = False  # and with it the real job forwarder
    gateways: int = 1  # each request goes to a random one

    # Events, each after this share of the requests
    longer_at: float = 0.0  # requests become `LONGER_FACTOR` times longer and rarer
    restart_at: float = 0.0  # a server crashes, and returns with other slots
    join_at: float = 0.0
    leave_at: float = 0.0
    hang_at: float = 0.0
    fail_at: float = 0.0  # a server answers 500 at once
    slow_at: float = 0.0
    outage_at: float = 0.0  # all servers answer 500 for the time of one request
    fault_share: float = 0.15  # how much of the run a fault lasts

    # Departures, which are timed in seconds, as are the gateway's promises about them
    drain_at: float = 0.0  # a server is removed from the file just after it has begun a long request
    vanish_at: float = 0.0  # the same, but its host goes silent
    error_page_at: float = 0.0  # a server stops, and its tunnel answers in its place
    error_page_status: int = 404
    starts_with_error_page: bool = False  # it has been stopped since before the load balancer's start
    absence_seconds: float = 0.0  # from a departure to the server's return; 0 for never
    dead_peer_seconds: float = 60.0

    @property
    def features(self) -> dict[str, Any]:
        """The fields that differ from their defaults."""
        return {each.name: value for each in fields(self) if (value := getattr(self, each.name)) != each.default}

    @property
    def server_events(self) -> list[str]:
        """The events that happen to the first servers, in their order."""
        return [name for name in (*SERVER_EVENTS, *DEPARTURES) if getattr(self, name)]

    @property
    def has_departures(self) -> bool:
        """Whether a server drains, vanishes, or stops behind a tunnel."""
        return any(getattr(self, name) for name in DEPARTURES)

    @property
    def problem(self) -> str:
        """Why it cannot be played; empty if it can."""
        if min(self.requests, self.work_seconds, self.load, self.slots, self.slowest_speed, self.burst_size) <= 0:
            return "requests, work_seconds, load, slots, slowest_speed and burst_size must be positive"
        if abs(self.size_correlation) > 1:
            return "size_correlation must be between -1 and 1"
        if self.gateways < 1 or (self.gateways > 1 and not self.has_redis):
            return "expected one gateway, or several with has_redis"
        if len(self.server_events) >= self.servers and (self.servers, self.server_events) != (1, ["error_page_at"]):
            return "at least one server must be without an event"
        return "only the kind llm can stream" if self.stream and self.kind != "llm" else self._combining_problem

    @property
    def _combining_problem(self) -> str:
        if self.combine_limit and (not self.stated_slots or self.uses_get or self.kind == "task"):
            return "combine_limit needs stated slots, and POST requests that are no tasks"
        return "" if self.list_fault in ("", *LIST_FAULTS) else f"the list faults are {', '.join(LIST_FAULTS)}"

    @property
    def longest_seconds(self) -> float:
        """The usual time of the longest kind of request, by which users would choose their limits."""
        seconds = self.work_seconds * max(self.second_route_cost, 1)
        if self.longer_at:
            seconds *= LONGER_FACTOR
        if self.kind == "swap":
            seconds *= 1 + MODEL_LOAD_REQUESTS
        return seconds / self.slowest_speed

    @property
    def stated_slots(self) -> int | None:
        """The value of `--slots` and of HAProxy's `maxconn`."""
        return self.slots if self.states_slots and self.kind not in ("llm", "parallel") else None

    @property
    def slo_seconds(self) -> float | None:
        """The target for a response, or for a stream's first token."""
        return self.slo * self.longest_seconds or None

    @property
    def timeout_seconds(self) -> float | None:
        """The value of `--timeout` and of HAProxy's `timeout server`."""
        return self.timeout * self.longest_seconds or None

    @property
    def speeds(self) -> list[float]:
        """Each server's speed, in descending order."""
        return [1 - (1 - self.slowest_speed) * index / max(self.servers - 1, 1) for index in range(self.servers)]

    @property
    def server_spec(self) -> ServerSpec:
        """What its servers have in common."""
        return ServerSpec(
            kind=self.kind,
            slots=self.slots,
            refusal_status=self.refusal_status,
            stops_on_disconnect=self.stops_on_disconnect or self.kind == "llm",
            blocks_pages=self.blocks_pages,
            warmup_seconds=self.warmup * self.work_seconds,
            load_seconds=MODEL_LOAD_REQUESTS * self.work_seconds,
            error_page_status=self.error_page_status,
            dead_peer_seconds=self.dead_peer_seconds,
        )

    @property
    def flags(self) -> list[str]:
        """The flags of `trimtab serve`, apart from the servers."""
        flags = ["--jobs"] if self.has_jobs else []
        if self.stated_slots:
            flags.append(f"--slots={self.stated_slots}")
        if self.combine_limit:
            flags += ["--combine", f"--combine-limit={self.combine_limit}"]
        if self.slo_seconds:
            target = "ttft" if self.stream else "latency"
            flags.append(f"--slo={target}={self.slo_seconds:.3f}s")
        if self.timeout_seconds:
            flags.append(f"--timeout={self.timeout_seconds:.3f}s")
        return flags
