"""The whole controller on a virtual clock, with a real broker and real task workers as its pods.

The workers run in real time, so a task lasts until the test finishes it, and the test waits for them between ticks.
"""

import itertools
import json
import signal
from collections import Counter
from dataclasses import asdict, dataclass, replace

from support.eventually import PATIENCE_SECONDS, eventually
from support.objects import deployment
from support.task_brokers import RabbitMqBroker, RedisBroker
from support.virtual_controller import Controller, Log
from support.virtual_scheduler import run_apscheduler_on

from lab.clock import VirtualClock
from lab.cluster.emulator.emulator import write_kubeconfig
from lab.cluster.emulator.faults import Faults
from lab.cluster.emulator.server import Router, Server
from lab.cluster.emulator.store import Store
from lab.process import Process
from lab.redis import RedisServer
from lab.task_workers.tasks import PYTHON, start_producer
from trimtab_common.settings import Settings

START = 1_750_000_000.0
"""In the past, so that the controller never takes a running RQ job for expired."""
INTERVAL_SECONDS = 15
MAX_TICKS = 240
"""An hour, after which a test stops waiting for the controller."""
HEARTBEAT_SECONDS = 0.05
"""Each tick waits for Celery's next heartbeat."""
NAMESPACE = "tasks"
NAME = "workers"
RQ_STOPPED_TEXT = "unsubscribing from channel"
"""RQ logs this once it has deregistered. A race with its listener thread can then delay its exit by a minute."""


@dataclass(frozen=True)
class Workers:
    """How to start a worker.

    Args:
        app: its module in `lab/task_workers/apps/`, without the suffix.
        slots: the tasks that it runs at once.
        ready_text: what it logs once it consumes.
        prefetch: the tasks that it holds, including those that run; None unless it acknowledges them at their end.
        load_ticks: for how long a new pod is Ready before it consumes.
    """

    kind: str
    app: str
    queue: str
    arguments: str
    slots: int
    ready_text: str
    prefetch: int | None = None
    load_ticks: int = 0


# The concurrency is set because its default depends on the machine. A pod would have its own host name.
# Gossip would make every worker process all the others' frequent heartbeats, and mingling delays its start.
CELERY = Workers(
    kind="celery",
    app="celery",
    queue="celery",
    arguments="celery -A {app}_app worker -c {slots} -l INFO --hostname=celery@{pod} --without-gossip --without-mingle",
    slots=2,
    ready_text=" ready.",
)
SLOW_CELERY_ACKS_LATE = replace(CELERY, app="celery_acks_late", slots=4, prefetch=4, load_ticks=3)
RQ = Workers(
    kind="rq", app="rq", queue="default", arguments="rq.cli worker --url={url}", slots=1, ready_text="Listening on"
)
DRAMATIQ = Workers(
    kind="dramatiq",
    app="dramatiq",
    queue="default",
    arguments="dramatiq {app}_app --processes=1 --threads={slots}",
    slots=2,
    ready_text="Worker process is ready",
    prefetch=4,
)


class _RouterWithDiscovery(Router):
    def answer(self, request):
        if request.path == "/apis/apps/v1":
            return 200, {"resources": [{"name": "deployments", "kind": "Deployment"}]}
        return super().answer(request)


class TaskFleet:
    """A Deployment of workers, under a policy with only a backlog and these `scaling` fields.

    It starts with `minReplicas` pods, or one, which have loaded their model. The broker is Redis unless a
    `virtual_host` of RabbitMQ is given.

    Attributes:
        pods: the process of each pod, oldest first.
        interrupted: the tasks that ran when their pod got SIGTERM.
    """

    def __init__(self, workers, scaling, folder, monkeypatch, stack, *, virtual_host=None):
        self.workers = workers
        self.clock = VirtualClock(START)
        self.pods = {}
        self.interrupted = set()
        self._folder = folder
        self._stack = stack
        self._pod_numbers = itertools.count()
        self._loaded_at = {}
        """For each pod that does not consume yet, when it will."""
        self._redis = stack.enter_context(RedisServer.start(folder / "redis"))
        self._broker = RedisBroker(self._redis) if virtual_host is None else RabbitMqBroker(virtual_host, folder)
        self.tasks = stack.enter_context(start_producer(workers.app, self._broker.url, folder / "tasks"))

        run_apscheduler_on(self.clock, monkeypatch)
        for module in ("store", "ownership"):
            monkeypatch.setattr(f"lab.cluster.emulator.{module}.now", self._timestamp)
        self._store = Store()
        self._store.create("namespaces", "", {"metadata": {"name": NAMESPACE}}, "test")
        self._store.create("deployments", NAMESPACE, deployment(NAME, scaling["minReplicas"] or 1), "test")
        self._reconcile(load_ticks=0)
        self._broker.wait_until_current(workers, self.tasks, self.consumers)
        self._controller = self._start_controller({workers.kind: workers.queue, **self._broker.backlog_fields}, scaling)

    @property
    def consumers(self):
        """The pods that have loaded their model."""
        return self.pods.keys() - self._loaded_at.keys()

    @property
    def problems(self):
        """The problems that the controller has logged."""
        return self._controller.lines("problem")

    def describe(self):
        """Return the controller's decisions and its last reading, for a failure's message."""
        decisions = [line["sentence"] for line in self._controller.lines("decision")]
        reading = self._controller.app.metrics.history.services[f"{NAMESPACE}/{NAME}"].last.service.backlog
        return "\n".join([f"{len(self.pods)} pods after:", *decisions, str(reading)])

    def tick(self):
        """Let the controller evaluate once, and start or stop workers as Kubernetes would."""
        self._broker.wait_until_current(self.workers, self.tasks, self.consumers)
        self.clock.advance(INTERVAL_SECONDS)
        self._reconcile(self.workers.load_ticks)

    def run_until(self, condition, before_tick=lambda: None):
        """Run ticks until the condition holds."""
        for _ in range(MAX_TICKS):
            if condition():
                return
            before_tick()
            self.tick()
        raise AssertionError(self.describe())

    def finish_running_tasks(self):
        """End the tasks that run now, and wait for that."""
        self._finish(set(self.tasks.running()))

    def finish_all_tasks(self):
        """End every task as soon as it starts, and wait for that."""
        self._finish(self.tasks.unfinished())

    def occupy(self, pod):
        """Give one pod of an idle fleet a running task. The broker chooses the pod, so other tasks may be needed."""
        while pod not in self.tasks.running().values():
            number = self.tasks.submit()
            other_pod = eventually(lambda number=number: self.tasks.running().get(number))
            if other_pod != pod and Counter(self.tasks.running().values())[other_pod] == self.workers.slots > 1:
                self._finish({number})  # a full worker could prefetch the next task, and not start it
        self._finish({number for number, its_pod in self.tasks.running().items() if its_pod != pod})

    def _finish(self, numbers):
        for number in numbers:
            self.tasks.finish(number)
        eventually(
            lambda: numbers.isdisjoint(self.tasks.unfinished()),
            describe=lambda: f"lost tasks: {sorted(numbers & self.tasks.unfinished())}",
        )

    def _start_controller(self, backlog, scaling):
        spec = {"backlog": backlog, "slo": {"latency": "1m"}, "scaling": {"scaleTargetRef": {"name": NAME}, **scaling}}
        metadata = {"name": NAME, "namespace": NAMESPACE}
        policy = {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": metadata, "spec": spec}
        policy_file = self._folder / "policies" / "workers.yaml"
        policy_file.parent.mkdir()
        policy_file.write_text(json.dumps(policy))
        api_server = Server(_RouterWithDiscovery(self._store), Faults())
        self._stack.callback(api_server.stop)
        flags = {
            "policies": str(policy_file.parent),
            "redis_url": self._redis.url,
            "kubernetes": "kubeconfig",
            "kubeconfig": str(write_kubeconfig(self._folder / "kubeconfig", api_server.url)),
        }
        log = Log(self.clock)
        log.attach()
        controller = Controller(Settings.load(flags, environ={}), self.clock, log)
        self._stack.callback(controller.stop)
        self.clock.advance(INTERVAL_SECONDS / 2)  # the test acts between ticks
        return controller

    def _reconcile(self, load_ticks):
        """Follow the HPA's minimum, since its placeholder metric asks for none. An HPA leaves zero replicas alone."""
        replicas = self._store.get("deployments", NAMESPACE, NAME)["spec"]["replicas"]
        if replicas and (hpa := self._store.find("horizontalpodautoscalers", NAMESPACE, NAME)):
            replicas = hpa["spec"]["minReplicas"]
            self._store.merge("deployments", NAMESPACE, NAME, {"spec": {"replicas": replicas}}, "hpa")
            status = {"currentReplicas": replicas, "desiredReplicas": replicas}
            self._store.set_status("horizontalpodautoscalers", NAMESPACE, NAME, status)
        while len(self.pods) < replicas:
            self._start_pod(f"{NAME}-{next(self._pod_numbers)}", load_ticks)
        while len(self.pods) > replicas:
            self._stop_pod(*self.pods.popitem())
        for name in [name for name, at in self._loaded_at.items() if at <= self.clock.time()]:
            self._end_loading(name)
        self._store.set_status("deployments", NAMESPACE, NAME, {"replicas": replicas, "readyReplicas": replicas})

    def _start_pod(self, name, load_ticks):
        """Start a worker. Its pod has no readiness probe, so it is Ready while the model loads."""
        self.tasks.begin_loading(name)
        self._loaded_at[name] = self.clock.time() + load_ticks * INTERVAL_SECONDS
        arguments = self.workers.arguments.format(**asdict(self.workers), pod=name, url=self._broker.url)
        command = [str(PYTHON), "-m", *arguments.split()]
        variables = {"HOSTNAME": name, "TMPDIR": str(self._folder), "HEARTBEAT_SECONDS": str(HEARTBEAT_SECONDS)}
        env = self.tasks.variables | variables
        self.pods[name] = Process.start(name, command, log=self._folder / f"{name}.log", env=env, folder=self._folder)
        self._stack.callback(self.pods[name].kill)

        owner = {"apiVersion": "apps/v1", "kind": "Deployment", "name": NAME, "controller": True}
        metadata = {"name": name, "labels": {"app": NAME}, "ownerReferences": [owner]}
        spec = deployment(NAME)["spec"]["template"]["spec"]
        self._store.create("pods", NAMESPACE, {"metadata": metadata, "spec": spec}, "test")
        ready = {"type": "Ready", "status": "True", "lastTransitionTime": self._timestamp()}
        status = {"phase": "Running", "podIP": f"127.0.1.{len(self.pods)}", "conditions": [ready]}
        self._store.set_status("pods", NAMESPACE, name, status)

    def _end_loading(self, name):
        del self._loaded_at[name]
        self.tasks.end_loading(name)
        process = self.pods[name]
        process.wait_ready(lambda: self.workers.ready_text in process.log.read_text(), PATIENCE_SECONDS)

    def _stop_pod(self, name, process):
        """Send SIGTERM, and let the pod's tasks end within its grace period."""
        self._loaded_at.pop(name, None)
        process.signal(signal.SIGTERM)

        def has_stopped():
            for number, pod in self.tasks.running().items():
                if pod == name:
                    self.interrupted.add(number)
                    self.tasks.finish(number)
            return not process.running() or any(RQ_STOPPED_TEXT in line for line in process.last_lines())

        eventually(has_stopped, describe=process.last_lines)
        process.kill()  # a container's other processes end with its first
        self._store.delete("pods", NAMESPACE, name, grace_seconds=0)

    def _timestamp(self):
        return self.clock.now().strftime("%Y-%m-%dT%H:%M:%SZ")
