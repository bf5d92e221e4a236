"""The whole controller on a virtual clock, with a real broker and real task workers as its pods.

The workers run in real time, so a task lasts until the test finishes it, and the test waits for them between ticks.
"""

import base64
import itertools
import json
import signal
from dataclasses import dataclass

from support.eventually import PATIENCE_SECONDS, eventually
from support.objects import deployment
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
NAMESPACE = "tasks"
NAME = "workers"
RQ_STOPPED_TEXT = "unsubscribing from channel"
"""RQ logs this once it has deregistered. A race with its listener thread can then delay its exit by a minute."""


@dataclass(frozen=True)
class Framework:
    """How to start a worker, and the line that it logs once it is ready. `slots` are its tasks at once."""

    queue: str
    arguments: str
    slots: int
    ready_text: str


# Only the concurrency is set, because its default depends on the machine. A pod would have its own host name.
FRAMEWORKS = {
    "celery": Framework("celery", "celery -A celery_app worker -c 2 -l INFO --hostname=celery@{pod}", 2, " ready."),
    "rq": Framework("default", "rq.cli worker --url={url}", 1, "Listening on"),
    "dramatiq": Framework("default", "dramatiq dramatiq_app --processes=1 --threads=2", 2, "Worker process is ready"),
}


class _RouterWithDiscovery(Router):
    def answer(self, request):
        if request.path == "/apis/apps/v1":
            return 200, {"resources": [{"name": "deployments", "kind": "Deployment"}]}
        return super().answer(request)


class TaskFleet:
    """A Deployment of one worker at first, under a policy with only a backlog and these `scaling` fields.

    Attributes:
        pods: the process of each pod, oldest first.
        interrupted: the tasks that ran when their pod got SIGTERM.
    """

    def __init__(self, kind, scaling, folder, monkeypatch, stack):
        self.framework = FRAMEWORKS[kind]
        self.clock = VirtualClock(START)
        self.pods = {}
        self.interrupted = set()
        self._folder = folder
        self._stack = stack
        self._pod_numbers = itertools.count()
        self._redis = stack.enter_context(RedisServer.start(folder / "redis"))
        self.tasks = stack.enter_context(start_producer(kind, self._redis.url, folder / "tasks"))

        run_apscheduler_on(self.clock, monkeypatch)
        for module in ("store", "ownership"):
            monkeypatch.setattr(f"lab.cluster.emulator.{module}.now", self._timestamp)
        self._store = Store()
        self._store.create("namespaces", "", {"metadata": {"name": NAMESPACE}}, "test")
        self._store.create("deployments", NAMESPACE, deployment(NAME, 1), "test")
        self._reconcile()
        self._controller = self._start_controller({kind: self.framework.queue}, scaling)

    def tick(self):
        """Let the controller evaluate once, and start or stop workers as Kubernetes would."""
        self.clock.advance(INTERVAL_SECONDS)
        self._reconcile()

    def run_until(self, condition, before_tick=lambda: None):
        """Run ticks until the condition holds."""
        for _ in range(MAX_TICKS):
            if condition():
                return
            before_tick()
            self.tick()
        raise AssertionError(
            f"still {len(self.pods)} pods; the last plan: {self._controller.last_plan('tasks/workers')}"
        )

    def finish_running_tasks(self):
        """End the tasks that run now, and wait for that."""
        self._finish(set(self.tasks.running()))

    def finish_all_tasks(self):
        """End every task as soon as it starts, and wait for that."""
        self._finish(self.tasks.unfinished())

    def occupy_each_pod(self):
        """Give each pod of an idle fleet one running task."""
        while set(self.tasks.running().values()) != set(self.pods):
            busy_pods = set(self.tasks.running().values())
            number = self.tasks.submit()
            if eventually(lambda number=number: self.tasks.running().get(number)) in busy_pods:
                self._finish({number})

    def wait_for_heartbeats(self):
        """Wait until each Celery worker has published a new heartbeat, as it would during a real tick."""
        silent_pods = set(self.pods)
        with self._redis.client() as client, client.pubsub(ignore_subscribe_messages=True) as subscription:
            subscription.subscribe("/0.celeryev/worker.heartbeat")

            def have_all_reported():
                if message := subscription.get_message():
                    event = json.loads(base64.b64decode(json.loads(message["data"])["body"]))
                    silent_pods.discard(event["hostname"].removeprefix("celery@"))
                return not silent_pods

            eventually(have_all_reported)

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

    def _reconcile(self):
        """Follow the HPA's minimum, since its placeholder metric asks for none. An HPA leaves zero replicas alone."""
        replicas = self._store.get("deployments", NAMESPACE, NAME)["spec"]["replicas"]
        if replicas and (hpa := self._store.find("horizontalpodautoscalers", NAMESPACE, NAME)):
            replicas = hpa["spec"]["minReplicas"]
            self._store.merge("deployments", NAMESPACE, NAME, {"spec": {"replicas": replicas}}, "hpa")
            status = {"currentReplicas": replicas, "desiredReplicas": replicas}
            self._store.set_status("horizontalpodautoscalers", NAMESPACE, NAME, status)
        while len(self.pods) < replicas:
            self._start_pod(f"{NAME}-{next(self._pod_numbers)}")
        while len(self.pods) > replicas:
            self._stop_pod(*self.pods.popitem())
        self._store.set_status("deployments", NAMESPACE, NAME, {"replicas": replicas, "readyReplicas": replicas})

    def _start_pod(self, name):
        command = [str(PYTHON), "-m", *self.framework.arguments.format(pod=name, url=self._redis.url).split()]
        log = self._folder / f"{name}.log"
        variables = {**self.tasks.variables, "HOSTNAME": name, "TMPDIR": str(self._folder)}
        self.pods[name] = Process.start(name, command, log=log, env=variables, folder=self._folder)
        self._stack.callback(self.pods[name].kill)
        self.pods[name].wait_ready(lambda: self.framework.ready_text in log.read_text(), PATIENCE_SECONDS)

        owner = {"apiVersion": "apps/v1", "kind": "Deployment", "name": NAME, "controller": True}
        metadata = {"name": name, "labels": {"app": NAME}, "ownerReferences": [owner]}
        spec = deployment(NAME)["spec"]["template"]["spec"]
        self._store.create("pods", NAMESPACE, {"metadata": metadata, "spec": spec}, "test")
        ready = {"type": "Ready", "status": "True", "lastTransitionTime": self._timestamp()}
        status = {"phase": "Running", "podIP": f"127.0.1.{len(self.pods)}", "conditions": [ready]}
        self._store.set_status("pods", NAMESPACE, name, status)

    def _stop_pod(self, name, process):
        """Send SIGTERM, and let the pod's tasks end within its grace period."""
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
