"""The real controller and `uninstall`. Only its scheduler, its watches and its Prometheus queries are replaced."""

import io
import json
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

from structlog.testing import capture_logs

from lab.clock import VirtualClock
from lab.process import LabError
from lab.simulations.life_cycle.clients import SLO_SECONDS, SLOTS, Clients
from lab.simulations.life_cycle.cluster import KEY, MAX_REPLICAS, NAME, NAMESPACE, Cluster
from lab.simulations.life_cycle.queues import BULLMQ_QUEUE
from lab.simulations.life_cycle.redis import Redis
from lab.simulations.life_cycle.scenes import LifeCycleScene
from trimtab_common.kubernetes.client import KubeApi
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.settings import Settings, Url
from trimtab_controller.app import App, build
from trimtab_controller.commands.uninstall import uninstall
from trimtab_controller.model.outcome import Result
from trimtab_controller.model.plan import Plan
from trimtab_controller.observe.metrics_reader import MetricsReader, MetricsResult
from trimtab_controller.observe.prometheus.promql import ScrapeInfo
from trimtab_controller.observe.prometheus.series_matching import PolicyMetrics
from trimtab_controller.observe.prometheus.signal_reader import default_queries


class ThreadlessClock(VirtualClock):
    """Runs the controller's background calls inline."""

    def start_thread(self, target: Callable[[], object], name: str) -> Any:  # noqa: ARG002 - part of the interface
        """Run `target` to its end."""
        target()


def write_policy(scene: LifeCycleScene, edit: str = "") -> str:
    """Return the policy file after one of `POLICY_EDITS`. An empty folder is no removal, so another policy stays."""
    spec: dict[str, Any] = {
        "mode": "enforce" if scene.is_enforced and edit not in {"observe", "removed"} else "observe",
        "instances": {"selector": {"app": NAME}},
        "signals": {"preset": "fastapi"},
        "slo": {"latency": f"{SLO_SECONDS:g}s"},
        "routing": {},
    }
    if edit not in {"no concurrency", "removed"}:
        spec["concurrency"] = {"perInstance": SLOTS}
        if scene.bullmq_version and edit != "no output":
            spec["concurrency"]["output"] = {"kind": "bullmq", "queue": BULLMQ_QUEUE}
    if edit != "removed":
        target = {"kind": "ScaledObject" if scene.trigger else "Deployment", "name": NAME}
        spec["scaling"] = {"scaleTargetRef": target, "maxReplicas": MAX_REPLICAS}
        if edit != "no idleAfter":
            spec["scaling"] |= {"minReplicas": 0, "idleAfter": f"{scene.idle_after_seconds}s"}
    metadata = {"name": "other" if edit == "removed" else NAME, "namespace": NAMESPACE}
    return json.dumps({"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": metadata, "spec": spec})


class Controller:
    """One process after another, which share the policy folder and Redis.

    Attributes:
        policy: the service's policy as the last process has loaded it; None if it is removed.
        plan: that of the last tick; None while there is no process or no policy.
        denied_keys: what Redis refuses the controller at present.
    """

    def __init__(
        self, scene: LifeCycleScene, cluster: Cluster, clients: Clients, redis: Redis, clock: VirtualClock
    ) -> None:
        self._scene = scene
        self._cluster = cluster
        self._clients = clients
        self._redis = redis
        self._clock = clock
        self._process = ExitStack()
        self._app: App | None = None
        self._is_tick_requested = False
        self.policy: LoadPolicy | None = None
        self.plan: Plan | None = None
        self.denied_keys = ""

    @property
    def is_running(self) -> bool:
        """Whether there is a process."""
        return self._app is not None

    @contextmanager
    def installed(self) -> Iterator[Controller]:
        """Write the policy, and start the first process."""
        with (
            TemporaryDirectory(prefix="trimtab-simulator-") as folder,
            patch.object(KubeApi, "connect", lambda _: self._cluster),
            patch.object(MetricsReader, "read", self._read_metrics),
            capture_logs() as self._log,
            self._process,
        ):
            self._settings = Settings(policies=folder, redis_url=Url(self._redis.url), lease_namespace=NAMESPACE)
            self.edit("")
            self.start()
            yield self

    def start(self) -> None:
        """Start a process. It leads alone, and does not seed its state from the history."""
        self._app = app = self._process.enter_context(
            build(self._settings, dry_run=False, daemon=False, clock=self._clock)
        )
        app.loop.deletion_costs = None  # the cluster always stops its newest pods
        if app.limits and app.limits.watch:
            app.limits.watch.run_now = self._request_tick
        self._note_policy(app)

    def stop(self, *, is_killed: bool = False) -> None:
        """End the process, and with it the number that it publishes."""
        if self._app and not is_killed:
            self._app._before_stop()  # noqa: SLF001 - as `run_until` does after its scheduler
        self._process.close()
        self._app = None
        self.plan = None

    def edit(self, edit: str) -> None:
        """Replace the policy file."""
        Path(self._settings.policies, "policy.yaml").write_text(write_policy(self._scene, edit), encoding="utf-8")

    def deny(self, keys: str) -> None:
        """Have Redis refuse the controller some keys, or none."""
        self.denied_keys = keys
        self._redis.deny(keys)

    def tick(self) -> None:
        """Run a tick. Raise `LabError` if it meets a bug, or a failure that the scene does not explain."""
        if self._app is None:
            return
        self._app.tick()
        self._note_policy(self._app)
        history = self._app.metrics.history.services.get(KEY)
        tick = history.last if history else None
        self.plan = tick.plan if tick else None
        failures = [str(line) for line in self._log if line.get("exc_info") or line["event"] == "policy rejected"]
        if tick and not self.denied_keys:
            failures += [outcome.detail for outcome in tick.outcomes if outcome.result is Result.FAILED]
        self._log.clear()
        if failures:
            raise LabError(f"in scene {self._scene.seed}, the simulated controller reports: {failures[0]}")

    def turn(self) -> bool:
        """Run the per-second loop once, and return whether it asks for a tick."""
        self._is_tick_requested = False
        if self._app:
            self._app.turn()
        return self._is_tick_requested

    def uninstall(self) -> list[str]:
        """Stop, and run `trimtab uninstall`. Return its errors if it fails."""
        self.stop()
        with redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()) as errors:
            code = uninstall(self._settings, NAMESPACE, queues=False, clock=self._clock)
        return [errors.getvalue().strip()] if code else []

    def _request_tick(self, policies: Collection[str]) -> None:
        self._is_tick_requested = True
        if self._app:
            self._app.run_now(policies)

    def _note_policy(self, app: App) -> None:
        self.policy = next((policy for policy in app.policies if policy.key == KEY), None)

    def _read_metrics(self, policies: Sequence[LoadPolicy], at: float, _: object) -> MetricsResult:
        ready = {pod.name: self._clients.read_signals(pod) for pod in self._cluster.ready_pods}
        result = MetricsResult()
        for policy in policies:
            metrics = result.policies[policy.key] = PolicyMetrics(scrape_seconds=self._scene.scrape_seconds)
            signals = {signal for values in ready.values() for signal in values}
            metrics.values = {signal: {name: ready[name][signal] for name in ready} for signal in signals}
            metrics.values[ScrapeInfo.NEWEST] = dict.fromkeys(ready, at)
            metrics.values[ScrapeInfo.TARGET] = {pod.name: float(pod.name in ready) for pod in self._cluster.pods}
            queries = default_queries(policy)
            result.signal_queries[policy.key] = tuple(each for each in queries if each.measurement in metrics.values)
        return result
