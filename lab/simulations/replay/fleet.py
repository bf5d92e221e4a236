"""Record a simulated fleet's Prometheus metrics, along with the ground truth for each minute."""

import random
import subprocess
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from math import ceil, pi, sin
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory

import yaml

from lab.models.servers.metrics import format_vllm_metrics
from lab.models.servers.profile import ServerProfile
from lab.models.servers.server import Server
from lab.prometheus import PrometheusServer
from lab.simulations.scaling import synthetic
from lab.simulations.scaling.profiles import PROFILES
from lab.simulations.scaling.service import SYNC_SECONDS, Observation, Replica, Scaler
from lab.simulations.scaling.traces import Trace
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.settings import Settings, Url
from trimtab_controller.hpa_model.replica_calculator import AverageValue, Metric, Read
from trimtab_controller.model.metric_history import MetricHistory
from trimtab_controller.observe.history.range_queries import build_history_queries, read_history
from trimtab_controller.observe.prometheus.client import PrometheusServer as Client

LABELS = 'namespace="models",service="llm"'


def daily_trace(count: int, hours: float, seed: int) -> Trace:
    """Build a noisy load trace of `count` days of `hours` each, with quiet nights and a varying peak at noon."""
    rng, rates, minutes = random.Random(seed), [], round(60 * hours)
    for _ in range(count):
        busy = rng.uniform(0.8, 1.2)
        for minute in range(minutes):
            sun = max(0.0, sin(2.0 * pi * (minute / minutes - 0.25)))
            rates.append((0.25 + busy * sun) * rng.gauss(1.0, 0.04))
    return Trace("days", [60.0 * n for n in range(len(rates))], rates)


def apply_shape(trace: Trace, shape: str, seed: int) -> Trace:
    """Modulate each hour of a trace with a different random instance of a synthetic load shape."""
    factors = list[float]()
    for hour in range(ceil(len(trace.at) / 60)):
        hour_trace = synthetic.make_trace(f"{synthetic.PREFIX}{shape}:{100 * seed + hour}")
        rates = [hour_trace(60.0 * minute) for minute in range(60)]
        factors += (rate / fmean(rates) for rate in rates)
    return Trace(shape, trace.at, [rate * factor for rate, factor in zip(trace.rate, factors, strict=False)])


POLICY = """\
apiVersion: trimtab/v1
kind: LoadPolicy
metadata: {{name: llm, namespace: models}}
spec:
  instances: {{selector: {{namespace: models, service: llm}}}}
  signals: {{preset: vllm}}
  slo: {{ttft: {ttft}s, itl: {itl}s}}
  scaling: {{scaleTargetRef: {{name: llm}}, minReplicas: {fewest}, maxReplicas: {most}}}
"""


def policy_text(fleet: str, max_replicas: int, min_replicas: int = 1) -> str:
    """Return the policy's YAML for a server kind, with these replica bounds."""
    kind = PROFILES[fleet]
    return POLICY.format(ttft=kind.ttft_slo_seconds, itl=kind.itl_slo_seconds, fewest=min_replicas, most=max_replicas)


def parse_policy(fleet: str, max_replicas: int, min_replicas: int = 1) -> LoadPolicy:
    """Return the parsed policy for a server kind, with these replica bounds."""
    return LoadPolicy.model_validate(yaml.safe_load(policy_text(fleet, max_replicas, min_replicas)))


@contextmanager
def backfilled_prometheus(lines: Iterable[str]) -> Iterator[PrometheusServer]:
    """Start a real Prometheus that is backfilled with the given OpenMetrics lines."""
    with TemporaryDirectory() as name:
        folder = Path(name)
        with (folder / "past.txt").open("w") as file:
            file.writelines(f"{line}\n" for line in lines)
        command = [
            "promtool",
            "tsdb",
            "create-blocks-from",
            "openmetrics",
            "--max-block-duration=720h",
            "past.txt",
            "data",
        ]
        subprocess.run(command, cwd=folder, check=True, capture_output=True)
        with PrometheusServer.start(folder, retention="30d") as lab:
            yield lab


def read_back(load_policy: LoadPolicy, truth: Recorder, end_time: int) -> MetricHistory:
    """Load a recording into Prometheus, and read it back as the policy's metric history."""
    with backfilled_prometheus(truth.text()) as lab:
        server = Client(lab.url, Settings(prometheus_url=Url(lab.url)))
        server.reload_credentials()
        return read_history(
            server, build_history_queries(server, load_policy, truth.begins, end_time), truth.begins, end_time
        )


@dataclass
class FixedSchedule:
    """A scaler that follows a fixed replica count for each minute."""

    replicas: Sequence[int]

    def __call__(self, observation: Observation) -> tuple[int, int, Metric, Read]:
        count = max(1, self.replicas[min(int(observation.at // 60), len(self.replicas) - 1)])
        return count, count, AverageValue(1000), 1000 * count


@dataclass
class Recorder:
    """Wraps a scaler, and records the fleet's metrics, replica counts and SLO violations."""

    kind: ServerProfile
    scaler: Scaler
    begins: int
    every: float = 15.0
    replicas: list[int] = field(default_factory=list)
    """The replica count at the end of each minute."""
    over: list[bool] = field(default_factory=list)
    """Whether more than 5 % of the requests that ended in the minute had missed the SLO."""
    lines: dict[str, list[str]] = field(default_factory=lambda: defaultdict(list))
    _servers: dict[str, Server] = field(default_factory=dict)
    _written: dict[str, float] = field(default_factory=dict)
    _ended: tuple[int, int] = (0, 0)

    def __call__(self, observation: Observation) -> tuple[int, int, Metric, Read]:
        for pod in observation.pods:
            self._servers[pod.name] = pod.server
            since = self._written.get(pod.name, -1.0)
            for at in self._failed_scrape_times(pod, observation.at):
                self._record_up(pod.name, at, 0)
            for scrape in [s for s in pod.scrapes if s.at > since]:
                self._written[pod.name] = scrape.at
                self._record_up(pod.name, scrape.at, 1)
                for name, line in format_vllm_metrics(scrape, f'{LABELS},pod="{pod.name}"'):
                    self.lines[name].append(f"{line} {self.begins + scrape.at:.3f}")
        if observation.at % 60.0 == 0.0:
            for server in self._servers.values():
                server.advance_to(observation.at)
            ended = (
                sum(s.finished for s in self._servers.values()),
                sum(s.slo_violations for s in self._servers.values()),
            )
            finished, missed = ended[0] - self._ended[0], ended[1] - self._ended[1]
            self._ended = ended
            self.replicas.append(len(observation.pods))
            self.over.append(missed > 0.05 * finished)
        return self.scaler(observation)

    def text(self) -> Iterator[str]:
        """Yield the recorded samples as OpenMetrics lines for `promtool tsdb create-blocks-from`."""
        for name, lines in self.lines.items():
            yield f"# TYPE {name} unknown"
            yield from lines
        yield "# EOF"

    def _failed_scrape_times(self, pod: Replica, now: float) -> list[float]:
        """Return the times of the scrapes since the last sync that failed because the pod was not ready."""
        at = pod.scraped_at - ceil((pod.scraped_at - now) / self.every) * self.every
        instants = (at - n * self.every for n in reversed(range(ceil(SYNC_SECONDS / self.every))))
        return [one for one in instants if max(now - SYNC_SECONDS, pod.created_at) < one < pod.ready_at]

    def _record_up(self, pod: str, at: float, up: int) -> None:
        self.lines["up"].append(f'up{{{LABELS},pod="{pod}"}} {up} {self.begins + at:.3f}')
