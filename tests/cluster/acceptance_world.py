"""A namespace with workloads and policies on a real control plane, and the real daemon's code to steer it."""

import contextlib
import io
import json
import math
import os
import shutil
import subprocess
import threading
from pathlib import Path
from unittest import mock

import structlog
import yaml
from support import remote_write
from support.daemon import environment
from support.eventually import PATIENCE_SECONDS, eventually
from support.objects import Paths, deployment

from lab.cluster.api import ApiError
from lab.no_skew import NO_SKEW
from trimtab.contract import Keys
from trimtab_common.settings import Settings
from trimtab_controller.app import build
from trimtab_controller.cli import main
from trimtab_controller.model.outcome import Result

ROOT = Path(__file__).parents[2]

CALM, BUSY = (0.1, 0.3), (1.0, 0.95)
"""(response time in seconds, utilisation): half the SLO or less, and far over it."""
QUIET = (*CALM, 1.0)
"""Calm at 1 request/s per pod instead of 10, so that fewer pods can serve the load."""
IDLE = (*CALM, 0.0)
"""Calm without any requests, so that the load does not delay a scale-in."""

SIGNALS = {
    "latency": {"query": "max by ($by) (model_latency_seconds{$selector})"},
    "rate": {"query": "max by ($by) (model_requests_per_second{$selector})"},
    "utilisation": {"query": "max by ($by) (model_utilisation_ratio{$selector})"},
}

INTERVAL_SECONDS = 1.0
"""The interval of every policy, and how far each tick advances the virtual clock."""
HISTORY_SAMPLES = 10
"""Samples that a new pod's series start with, so that the first tick can infer the scrape interval."""
EAGER_TICKS = 10
"""Ticks that `tick_until` runs back to back. After them it is presumably waiting for Kubernetes, so it pauses."""
POLL_SECONDS = 0.15
"""That pause. Shorter wastes CPU, and lets virtual time run further ahead of the control plane's."""
TIMEOUTS = {f"{system}_timeout_seconds": PATIENCE_SECONDS for system in ("prometheus", "redis", "kubernetes")}
"""Socket timeouts are in real time, and no test here is about them."""


class Exporter:
    """Writes to Prometheus what the model servers of one namespace would export, one series for each pod.

    Samples are written with their timestamp instead of being scraped, so a tick sees exactly what the test has set.
    """

    def __init__(self, cluster, namespace, prometheus_url, clock):
        self._cluster = cluster
        self._namespace = namespace
        self._prometheus_url = prometheus_url
        self._clock = clock
        self._level = CALM
        self._written_at = {}

    def set(self, level):
        """Set the (response time, utilisation) of all pods, and their requests/s if not 10."""
        self._level = level

    def publish(self):
        """Write a sample at the current time for each pod that has none yet."""
        now = self._clock.time()
        latency, utilisation, *rate = self._level
        values = {
            "up": 1,  # what Prometheus writes itself when it scrapes pods one by one
            "model_latency_seconds": latency,
            "model_utilisation_ratio": utilisation,
            "model_requests_per_second": rate[0] if rate else 10,
        }
        series = []
        for pod in self._cluster.api().get(Paths(self._namespace).pods)["items"]:
            name = pod["metadata"]["name"]
            if self._written_at.get(name) == now:
                continue
            count = 1 if name in self._written_at else HISTORY_SAMPLES
            instants = [now - age * INTERVAL_SECONDS for age in reversed(range(count))]
            self._written_at[name] = now
            service = pod["metadata"].get("labels", {}).get("app", "")
            labels = {"namespace": self._namespace, "service": service, "pod": name}
            for metric, value in values.items():
                samples = [remote_write.sample(value, at) for at in instants]
                series.append(({"__name__": metric, **labels}, samples, []))
        if series:
            remote_write.write(self._prometheus_url, series)

    @contextlib.contextmanager
    def publishing(self):
        """Publish in the background, for daemons that run in real time."""
        stopped = threading.Event()

        def publish_until_stopped():
            while not stopped.wait(INTERVAL_SECONDS / 2):
                self.publish()

        thread = threading.Thread(target=publish_until_stopped, name="exporter", daemon=True)
        thread.start()
        try:
            yield
        finally:
            stopped.set()
            thread.join()


def run_command(*arguments):
    """Run a `trimtab` command in this process, on the system clock, and return a CompletedProcess with text."""
    with (
        mock.patch.dict(os.environ, environment(), clear=True),
        contextlib.redirect_stdout(io.StringIO()) as stdout,
        contextlib.redirect_stderr(io.StringIO()) as stderr,
    ):
        code = main(arguments)
    return subprocess.CompletedProcess(arguments, code, stdout.getvalue(), stderr.getvalue())


def repeat_until(step, describe):
    """Call `step`, which runs a tick, until it returns a truthy value; return that value."""
    for _ in range(EAGER_TICKS):
        if result := step():
            return result
    return eventually(step, every_seconds=POLL_SECONDS, describe=describe)


class Daemon:
    """The daemon, turned by hand: `tick()` is one turn of its real loop."""

    def __init__(self, world, app, logs):
        self.world = world
        self.app = app
        self.logs = logs
        self.report = None

    def tick(self, after_seconds=INTERVAL_SECONDS):
        """Let Kubernetes settle, advance the clock, publish metrics, and return the report of one tick."""
        self.world.settle()
        self.world.clock.advance(after_seconds)
        self.world.exporter.publish()
        self.app.store.refresh()
        self.report = self.app.once(self.app.store.policies)
        return self.report

    def tick_until(self, condition):
        """Ticks until the report fulfils the condition; that report."""
        repeat_until(lambda: condition(self.tick()), self.describe)
        return self.report

    def describe(self):
        """Summarize the last tick for a failure message."""
        report = self.report
        return str(([plan.sentence() for plan in report.plans], report.outcomes[-3:], report.snapshot.problems))

    def decisions(self):
        """What the log says of decisions, as one text."""
        return "\n".join(json.dumps(entry, default=str) for entry in self.logs if entry["event"] == "decision")


class World:
    """One namespace. Every workload and its HPA carry the name of their policy."""

    def __init__(self, cluster, namespace, folder, *, redis, prometheus, clock):
        self.cluster = cluster
        self.api = cluster.api()
        self.namespace = namespace
        self.paths = Paths(namespace)
        self.folder = folder
        self.redis = redis
        self._backlogs = {}
        self.clock = clock
        self.exporter = Exporter(cluster, namespace, prometheus.url, clock)
        self.prometheus_url = prometheus.url
        self.policies = folder / "policies"
        self.policies.mkdir(exist_ok=True)
        cluster.metrics.set(namespace, "*", 0.7, 0.5 * 2**30)

    def policy(self, name="web", kind="Deployment", least=(2, 6), most=(10, 20), sections=None, **scaling):
        """Write a policy; bounds as (floor, ceiling), or None for none. `sections` replaces others than scaling."""
        section = {
            "scaleTargetRef": {"kind": kind, "name": name},
            **({"minReplicas": {"from": least[0], "to": least[1]}} if least else {}),
            **({"maxReplicas": {"from": most[0], "to": most[1]}} if most else {}),
            "steps": {"replicas": 2, "every": "1s", "lowerEvery": "1s"},
            **scaling,
        }
        spec = {
            "interval": f"{INTERVAL_SECONDS:g}s",
            "instances": {"selector": {"namespace": self.namespace, "service": name}},
            "signals": SIGNALS,
            # In step with the bounds, which move once a second here: nothing is lowered while a pod still warms up.
            "routing": {"slowStart": "2s"},
            "concurrency": {"queue": f"{name}_jobs"},
            "scaling": section,
            **(sections or {}),
        }
        document = {
            "apiVersion": "trimtab/v1",
            "kind": "LoadPolicy",
            "metadata": {"name": name, "namespace": self.namespace},
            "spec": spec,
        }
        (self.policies / f"{name}.yaml").write_text(yaml.safe_dump(document))

    def key(self, name="web"):
        return f"{self.namespace}/{name}"

    def backlog(self, depth, name="web"):
        """Keep this many more requests waiting in the policy's queue than its workers run."""
        self._backlogs[name] = depth
        self._fill_queues()

    def _fill_queues(self):
        """Let the workers of each backlog use the whole limit. A queue that lacks workers would add no replicas."""
        for name, depth in self._backlogs.items():
            keys = Keys(self.key(name))
            queue = keys.queue(f"{name}_jobs")
            running = int(self.redis.get(keys.limit) or 0) if depth else 0
            self.redis.delete(queue.waiting, queue.leases)
            if depth:
                self.redis.zadd(queue.waiting, {f"job-{n}": n for n in range(depth + running)})
            if running:
                self.redis.zadd(queue.leases, {f"lease-{n}": math.inf for n in range(running)})

    def deploy(self, name="web", replicas=2):
        """A Deployment with ready pods."""
        self.api.post(self.paths.deployments, deployment(name, replicas))
        eventually(lambda: self.ready(name) == replicas)

    def settle(self):
        """Wait until each Deployment is within the bounds of its HPA, with exactly its replicas ready.

        Otherwise, what a tick sees would depend on how fast the control plane is. Without the HPA controller, this
        enforces the bounds itself, because Trimtab raises a minimum at most one step above the running replicas.
        """
        eventually(self._try_to_settle, every_seconds=0.02)
        self._fill_queues()

    def _try_to_settle(self):
        workloads = {thing["metadata"]["name"]: thing for thing in self.api.get(self.paths.deployments)["items"]}
        for scaler in self.api.get(self.paths.hpas)["items"]:
            spec = scaler["spec"]
            name = spec["scaleTargetRef"]["name"]
            replicas = workloads[name]["spec"]["replicas"] if name in workloads else 0
            bounded = min(max(replicas, spec["minReplicas"]), spec["maxReplicas"])
            if replicas and replicas != bounded:  # an HPA leaves 0 alone
                if not self.cluster.has_hpa_controller:
                    path = f"{self.paths.deployments}/{name}/scale"
                    self.api.merge(path, {"spec": {"replicas": bounded}}, fieldManager="kube-controller-manager")
                return False
        return all(map(_is_rolled_out, workloads.values()))

    def ready(self, name="web"):
        return self.api.get(f"{self.paths.deployments}/{name}")["status"].get("readyReplicas", 0)

    def replicas(self, name="web"):
        return self.api.get(f"{self.paths.deployments}/{name}")["spec"].get("replicas", 0)

    def hpa(self, name="web"):
        """The live HPA, None when there is none."""
        try:
            return self.api.get(f"{self.paths.hpas}/{name}")
        except ApiError as error:
            if error.status != 404:
                raise
            return None

    def bounds(self, name="web"):
        """Return (minReplicas, maxReplicas) of the live HPA; (0, 0) while there is none."""
        live = self.hpa(name)
        if live is None:
            return 0, 0
        return live["spec"]["minReplicas"], live["spec"]["maxReplicas"]

    def events(self, name="web"):
        """(reason, note) of the Events about the HPA that the server holds."""
        items = self.api.get(self.paths.new_events)["items"]
        items = [e for e in items if e["regarding"].get("name") == name and e["reason"].startswith("Trimtab")]
        return [(e["reason"], e["note"]) for e in items]

    def kubectl(self, *args, body=None, **options):
        stdin = None if body is None else json.dumps(body)
        more = () if body is None else ("-f", "-")
        return self.cluster.kubectl("-n", self.namespace, *args, *more, stdin=stdin, **options)

    def replace(self, body, manager="kubectl-replace"):
        """Replace an HPA or a Deployment, whatever its current resourceVersion.

        `kubectl replace` sends the version that it has read, and fails if a controller has written the status since.
        """
        collections = {"HorizontalPodAutoscaler": self.paths.hpas, "Deployment": self.paths.deployments}
        metadata = {key: value for key, value in body["metadata"].items() if key != "resourceVersion"}
        path = f"{collections[body['kind']]}/{metadata['name']}"
        self.api.put(path, {**body, "metadata": metadata}, fieldManager=manager)

    def settings(self, **changes):
        base = {
            "policies": str(self.policies),
            "prometheus_url": self.prometheus_url,
            "redis_url": f"redis://127.0.0.1:{self.redis.connection_pool.connection_kwargs['port']}/0",
            "kubernetes": "kubeconfig",
            "kubeconfig": str(self.cluster.kubeconfig),
            "identity": "daemon-under-test",
            "lease_namespace": self.namespace,
        }
        return Settings(**{**base, **TIMEOUTS, **changes})

    def flags(self):
        """Of a daemon that runs as a process: the whole world is its own."""
        return (
            f"--policies={self.policies}",
            f"--prometheus-url={self.prometheus_url}",
            f"--redis-url={self.settings().redis_url}",
            "--kubernetes=kubeconfig",
            f"--kubeconfig={self.cluster.kubeconfig}",
            *(f"--{name.replace('_', '-')}={seconds}" for name, seconds in TIMEOUTS.items()),
        )

    def output_of(self, command, settings=None, **options):
        """Run a command's function, such as `plan`, on this world's clock, and return what it prints."""
        self.exporter.publish()
        keep_logging = mock.patch(f"{command.__module__}.configure")
        with keep_logging, contextlib.redirect_stdout(io.StringIO()) as output:
            command(self.settings(**settings or {}), as_json=False, clock=self.clock, skew=NO_SKEW, **options)
        return output.getvalue()

    @contextlib.contextmanager
    def daemon(self, **settings):
        """The daemon, built by its own composition root."""
        with (
            structlog.testing.capture_logs() as logs,
            build(self.settings(**settings), dry_run=False, clock=self.clock, skew=NO_SKEW) as app,
        ):
            try:
                yield Daemon(self, app, logs)
            finally:
                app.loop.leader.stop()


class History:
    """Records every state of some collections, in the API server's order. A context manager."""

    def __init__(self, cluster, *paths):
        self._cluster = cluster
        self._lock = threading.Lock()
        self._states = []
        self._stopped = threading.Event()
        self._versions = {path: version_of(cluster.api().get(path)) for path in paths}
        self._threads = [threading.Thread(target=self._follow, args=(path,), daemon=True) for path in paths]
        for thread in self._threads:
            thread.start()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._stopped.set()
        for thread in self._threads:
            thread.join()

    def _follow(self, path):
        session = self._cluster.api()._session
        while not self._stopped.is_set():
            params = {"watch": "1", "resourceVersion": self._versions[path], "timeoutSeconds": "1"}
            url = self._cluster.server + path
            with session.get(url, params=params, stream=True, timeout=PATIENCE_SECONDS) as answer:
                for line in answer.iter_lines():
                    event = json.loads(line)
                    with self._lock:
                        self._states.append((event["type"], event["object"]))
                    self._versions[path] = version_of(event["object"])

    def states(self):
        """Return (event type, object) by resourceVersion, once the watches have caught up with the API server."""
        for path in self._versions:
            newest = max(map(version_of, self._cluster.api().get(path)["items"]), default=0)
            eventually(lambda path=path, newest=newest: self._versions[path] >= newest)
        with self._lock:
            return sorted(self._states, key=lambda state: version_of(state[1]))


def _is_rolled_out(workload):
    status = workload["status"]
    return status.get("replicas", 0) == status.get("readyReplicas", 0) == workload["spec"]["replicas"]


def version_of(thing):
    """Return the resourceVersion of an object or a list. With one etcd, it orders the writes to all kinds."""
    return int(thing["metadata"]["resourceVersion"])


def outcome_of(report, actuator, result=None):
    """The outcomes of one actuator in a tick's report."""
    return [o for o in report.outcomes if o.actuator == actuator and (result is None or o.result is result)]


def done(actuator):
    """A condition for `tick_until`."""
    return lambda report: outcome_of(report, actuator, Result.DONE)


def holds(report):
    return "; ".join(f"{hold.field}: {hold.reason}" for plan in report.plans for hold in plan.holds)


def overlay_for(folder, namespace, more=""):
    """A copy of manifests/ whose single-namespace overlay is edited as a user would edit it; the overlay's folder."""
    for part in ("manifests", "policies"):
        shutil.copytree(ROOT / part, folder / part)
    overlay = folder / "manifests" / "overlays" / "single-namespace"
    file = overlay / "kustomization.yaml"
    file.write_text(file.read_text().replace("namespace: models", f"namespace: {namespace}") + f"{more}\n")
    return overlay
