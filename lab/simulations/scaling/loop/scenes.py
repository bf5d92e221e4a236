"""A workload, its policy's edits and its load, and how a seed draws them."""

from dataclasses import dataclass, fields, replace
from math import ceil, cos, exp, log, tau
from random import Random

from lab.models.servers.calls import COMFYUI_PATH, GENERATE_PATH, Call
from lab.models.servers.plain import FULL_BATCH_FACTOR, ServerSpec

TASK_KINDS = ("task", "comfyui")
MAX_PEAK_RPS = 0.2
"""Larger fleets get longer requests to stay below this rate. A higher one costs CPU time."""
SHUTDOWN_SHARES = {"no hook": 0.27, "short hook": 0.15, "covering hook": 0.34, "hook beyond grace": 0.1, "grace": 0.14}
"""How often each way to configure a shutdown is drawn. The last is a long grace period without a hook."""
EXITS_ON_SIGTERM_SHARE = 0.5


@dataclass(frozen=True, slots=True)
class ScalingScene:
    """One Deployment, from the start of its load until it has scaled down.

    Attributes:
        kind: a key of `servers.KINDS`.
        sigma: the standard deviation of the logarithm of a request's work.
        shape: `wave`, `rise`, `fall`, `step`, `steady` or `none`.
        peak_replicas: the replicas that the highest load keeps busy.
        swing: the ratio of the highest load to the lowest.
        phase: from 0 to 1; where a wave begins, or how late a step comes.
        has_sessions: whether each request is a WebSocket.
        idle_sockets: WebSockets that cause no work, and stay open for `load_seconds`.
        upload_seconds: how long every third request takes to upload.
        slo: the latency target in mean requests. It also judges a scene whose policy does not state it.
        pre_stop_seconds: the sleep of the preStop hook, during which the server runs on; 0 for no hook.
        exits_on_sigterm: whether a server drops its open work at SIGTERM, instead of finishing it.
        cpu_request: in cores; 0 for none.
        memory_percent: the constant use of the memory request; 0 for no request.
        has_polling_core: whether a server uses one core even while it is idle.
        adopted_metrics: the resources on which the user's own HPA scales, such as `cpu memory`; empty without one.
    """

    seed: int = 0
    kind: str = "queue"
    slots: int = 1
    work_seconds: float = 20.0
    sigma: float = 0.1
    shape: str = "steady"
    load_seconds: float = 3600.0
    peak_replicas: float = 3.0
    swing: float = 3.0
    phase: float = 0.0
    has_sessions: bool = False
    idle_sockets: int = 0
    upload_seconds: float = 0.0
    slo: float = 4.0
    states_slo: bool = True
    states_slots: bool = True
    has_admission: bool = False
    min_replicas: int = 1
    startup_seconds: float = 40.0
    grace_seconds: int = 30
    pre_stop_seconds: int = 0
    exits_on_sigterm: bool = False
    has_gpu: bool = True
    cpu_request: float = 0.0
    memory_percent: int = 0
    has_polling_core: bool = False
    has_metrics_server: bool = True
    has_deletion_costs: bool = True
    adopted_metrics: str = ""

    @property
    def features(self) -> dict[str, object]:
        """The fields that differ from their defaults."""
        return {each.name: value for each in fields(self) if (value := getattr(self, each.name)) != each.default}

    @property
    def server_spec(self) -> ServerSpec:
        """What each pod runs."""
        return ServerSpec(self.kind, self.slots)

    @property
    def slot_seconds(self) -> float:
        """How long a mean request takes on a full server."""
        return self.work_seconds * (FULL_BATCH_FACTOR if self.server_spec.is_batching else 1)

    @property
    def slo_seconds(self) -> int:
        """The latency target."""
        return ceil(self.slo * self.slot_seconds)

    @property
    def initial_replicas(self) -> int:
        """A fleet that the first load keeps at most 70 % busy."""
        return max(ceil(self.peak_replicas * self.load_share(0) / 0.7), self.min_replicas)

    @property
    def max_replicas(self) -> int:
        """A maximum that leaves room for waste."""
        return max(ceil(3 * self.peak_replicas), 10)

    @property
    def hpa_offset_seconds(self) -> float:
        """How long after each of Trimtab's ticks the HPA reconciles."""
        return Random(f"hpa {self.seed}").uniform(1, 14)

    def load_share(self, at_seconds: float) -> float:
        """Return the load at a time, as a share of the highest."""
        if self.shape == "none":
            return 0.0
        progress = at_seconds / self.load_seconds
        height = {
            "wave": (1 - cos(tau * (progress + self.phase))) / 2,
            "rise": progress,
            "fall": 1 - progress,
            "step": 0.2 <= progress - 0.3 * self.phase < 0.6,
            "steady": 1,
        }[self.shape]
        return (1 + (self.swing - 1) * height) / self.swing

    def draw_calls(self) -> list[Call]:
        """Return the requests, which arrive as a Poisson process."""
        random = Random(f"calls {self.seed}")
        peak_rps = self.peak_replicas * self.slots / self.slot_seconds
        method = "GET" if self.has_sessions else "POST"
        path = COMFYUI_PATH if self.kind == "comfyui" else GENERATE_PATH
        calls: list[Call] = []
        at = 0.0
        while (at := at + random.expovariate(peak_rps)) < self.load_seconds:
            if random.random() < self.load_share(at):
                seconds = self.work_seconds * random.lognormvariate(-(self.sigma**2) / 2, self.sigma)
                calls.append(
                    Call(at, seconds, number=len(calls), method=method, path=path, is_websocket=self.has_sessions)
                )
        return calls


def draw_scene(seed: int) -> ScalingScene:
    """Return a seed's scene."""
    random = Random(f"scaling {seed}")

    def chance(share: float) -> bool:
        return random.random() < share

    def between(low: float, high: float) -> float:
        return round(exp(random.uniform(log(low), log(high))), 1)

    kind = random.choice(("queue", "queue", "queue", "share", "dynamic-batch", *TASK_KINDS))
    slots = random.choice({"dynamic-batch": (4, 8), "comfyui": (1,)}.get(kind, (1, 1, 2, 4)))
    peak_replicas = between(1.5, 6)
    states_slo = chance(0.8)
    states_slots = chance(0.7)
    has_gpu = chance(0.85)
    adopted_metrics = random.choice(("cpu", "cpu", "cpu memory")) if chance(0.2) else ""
    scene = ScalingScene(
        seed=seed,
        kind=kind,
        slots=slots,
        work_seconds=max(between(8, 90), round(peak_replicas * slots / MAX_PEAK_RPS, 1)),
        sigma=random.choice((0.1, 0.3, 0.5)),
        shape="none" if chance(0.08) else random.choice(("wave", "wave", "rise", "fall", "step", "steady")),
        peak_replicas=peak_replicas,
        swing=between(1.5, 4),
        phase=round(random.random(), 2),
        has_sessions=kind in ("queue", "share") and chance(0.2),
        idle_sockets=random.randint(2, 8) if chance(0.15) else 0,
        slo=between(3, 8),
        states_slo=states_slo,
        states_slots=states_slots,
        has_admission=(states_slo or states_slots) and chance(0.3),
        min_replicas=random.choice((1, 1, 2)),
        startup_seconds=between(20, 180),
        grace_seconds=random.choice((30, 30, 120)),
        has_gpu=has_gpu,
        cpu_request=random.choice((0.5, 2, 4)) if adopted_metrics or not has_gpu or chance(0.5) else 0,
        memory_percent=random.randint(30, 95) if "memory" in adopted_metrics or chance(0.5) else 0,
        has_polling_core=chance(0.2),
        has_metrics_server=chance(0.8),
        has_deletion_costs=chance(0.9),
        adopted_metrics=adopted_metrics,
    )
    has_token_request = has_gpu and scene.cpu_request and not adopted_metrics and chance(0.3)
    return _draw_shutdown(replace(scene, cpu_request=0.05) if has_token_request else scene)


def _draw_shutdown(scene: ScalingScene) -> ScalingScene:
    """Add how the pods stop. Long settings are 1.1 to 2 times the longest request, rounded up to half a minute."""
    random = Random(f"shutdown {scene.seed}")
    (style,) = random.choices(tuple(SHUTDOWN_SHARES), tuple(SHUTDOWN_SHARES.values()))
    exits_on_sigterm = random.random() < EXITS_ON_SIGTERM_SHARE
    longest_work = max((call.seconds for call in scene.draw_calls()), default=scene.work_seconds)
    longest_seconds = longest_work * scene.slot_seconds / scene.work_seconds
    long_seconds = 30 * ceil(longest_seconds * random.uniform(1.1, 2) / 30)
    pre_stop_seconds, grace_seconds = {
        "no hook": (0, scene.grace_seconds),
        "short hook": (random.choice((5, 10, 15)), scene.grace_seconds),
        "covering hook": (long_seconds, long_seconds + 30),
        "hook beyond grace": (max(long_seconds, 2 * scene.grace_seconds), scene.grace_seconds),
        "grace": (0, long_seconds + 30),
    }[style]
    return replace(
        scene, pre_stop_seconds=pre_stop_seconds, grace_seconds=grace_seconds, exits_on_sigterm=exits_on_sigterm
    )
