"""A scene: the servers, their load, and what the user's policy says about them."""

from dataclasses import dataclass, fields
from math import cos, exp, sin, tau
from random import Random
from typing import Literal

type Kind = Literal["queue", "batch", "share", "thrash", "refuse"]
type Client = Literal["workers", "bullmq", "gateway"]

THRASHING_EXPONENT = 1.3
LONG_JOB_FACTOR = 6.0
DRIFT_CYCLES = 5


@dataclass(frozen=True, slots=True)
class LimitScene:
    """One service. The default is an endless backlog in Trimtab's queue, with the right `perInstance` and no SLO.

    Attributes:
        kind: beyond `slots` requests, a server queues them, refuses them, shares its time, or also loses throughput
            (`thrash`). One that batches also queues.
        batch_slowdown: what each further request in a batch adds to its duration.
        first_server_speed: relative to the others.
        added_servers: serve during the third quarter of the run.
        slowdown: how many times slower all servers are during the fourth tenth.
        outage_seconds: for how long all servers answer 503, from a fifth of the run.
        token_seconds: an LLM's inter-token latency in a batch of one; 0 for any other model.
        client: what enforces the limit: Trimtab's queue, BullMQ, or a gateway with `admission`.
        rps: the peak rate of Poisson arrivals; 0 for an endless backlog.
        swing: the ratio of that peak, in the middle of the run, to the rate at both ends.
        work_seconds: a mean request's time on an idle server.
        sigma: the standard deviation of the logarithm of that time.
        long_share: the share of the requests that take `LONG_JOB_FACTOR` times as long.
        drift: the amplitude of a slow wave in the logarithm of the mean work.
        bad_share: the share of the requests that end with `bad_status`, for which a worker raises `Reject`.
        timeout_seconds: when a worker gives up on an attempt, which the server still finishes; 0 for never.
        direct_rps: requests that bypass the limit, and take `direct_size` times the work.
        slo_seconds: like `ttft_seconds` and `itl_seconds`, a target that the policy states; 0 for none.
        min_limit: like `max_limit`, a bound that the policy states; 0 for none.
        max_replicas: up to which the controller and an HPA scale the servers; 0 for no autoscaling.
        cpu_target: the HPA's, in percent; 0 for servers on GPUs, whose CPU usage never asks for a replica.
    """

    seed: int = 0
    seconds: float = 1800.0

    kind: Kind = "queue"
    servers: int = 3
    slots: int = 5
    batch_slowdown: float = 0.15
    refusal_status: int = 503
    first_server_speed: float = 1.0
    added_servers: int = 0
    slowdown: float = 1.0
    outage_seconds: float = 0.0
    token_seconds: float = 0.0

    client: Client = "workers"
    rps: float = 0.0
    swing: float = 1.0
    work_seconds: float = 4.0
    sigma: float = 0.3
    long_share: float = 0.0
    drift: float = 0.0
    bad_share: float = 0.0
    bad_status: int = 500
    timeout_seconds: float = 0.0
    routes_at_random: bool = False
    direct_rps: float = 0.0
    direct_size: float = 1.0

    per_instance: int = 5
    is_adaptive: bool = False
    slo_seconds: float = 0.0
    ttft_seconds: float = 0.0
    itl_seconds: float = 0.0
    min_limit: int = 0
    max_limit: int = 0
    max_replicas: int = 0
    cpu_target: int = 0
    startup_seconds: float = 60.0

    def __str__(self) -> str:
        """Return the call that builds this scene, for pasting into a test."""
        return f"LimitScene({', '.join(f'{name}={value!r}' for name, value in self.features.items())})"

    @property
    def features(self) -> dict[str, object]:
        """The fields that differ from their defaults."""
        return {each.name: value for each in fields(self) if (value := getattr(self, each.name)) != each.default}

    @property
    def family(self) -> str:
        """The key in `generator.FAMILIES` of scenes like this one."""
        if self.max_replicas:
            return "scaling"
        if self.client == "gateway":
            return "admission"
        return "llm" if self.token_seconds else "queue"

    @property
    def states_slo(self) -> bool:
        """Whether the policy has a latency target."""
        return bool(self.slo_seconds or self.ttft_seconds or self.itl_seconds)

    @property
    def sheds_load(self) -> bool:
        """Whether a gateway refuses the requests that would be late."""
        return self.client == "gateway" and self.states_slo

    @property
    def configured_limit(self) -> int:
        """`perInstance` times the initial servers."""
        return self.per_instance * self.servers

    @property
    def capacity_rps(self) -> float:
        """The throughput of the initial servers with every slot in use."""
        return (self.servers - 1 + self.first_server_speed) * self.slots * self.speed(self.slots) / self.work_seconds

    def speed(self, running: int) -> float:
        """Return the speed of each running request, relative to one on an idle server."""
        if self.kind == "batch":
            return 1.0 / (1.0 + self.batch_slowdown * (running - 1))
        if running <= self.slots:
            return 1.0
        share = self.slots / running
        return float(share**THRASHING_EXPONENT) if self.kind == "thrash" else share

    def servers_at(self, now: float) -> int:
        """Return the ready servers of a scene without autoscaling."""
        return self.servers + self.added_servers * (0.5 <= now / self.seconds < 0.75)

    def is_down_at(self, now: float) -> bool:
        """Return whether the servers have their outage."""
        return 0.0 <= now - 0.2 * self.seconds < self.outage_seconds

    def load_share_at(self, now: float) -> float:
        """Return the arrival rate as a share of its peak."""
        height = (1.0 - cos(tau * now / self.seconds)) / 2
        return (1.0 + (self.swing - 1.0) * height) / self.swing

    def work_factor_at(self, now: float) -> float:
        """Return how much the slowdown and the drift lengthen a request that is sent now."""
        progress = now / self.seconds
        factor = self.slowdown if 0.3 <= progress < 0.4 else 1.0
        return factor * exp(self.drift * sin(tau * DRIFT_CYCLES * progress + self.seed)) if self.drift else factor

    def draw_work_seconds(self, rng: Random) -> float:
        """Return a request's time on an idle server."""
        usual_seconds = self.work_seconds / (1.0 + self.long_share * (LONG_JOB_FACTOR - 1.0))
        factor = LONG_JOB_FACTOR if rng.random() < self.long_share else 1.0
        return usual_seconds * factor * exp(rng.gauss(-self.sigma * self.sigma / 2, self.sigma))
