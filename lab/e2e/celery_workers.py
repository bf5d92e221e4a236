"""The Celery suite: unchanged workers, without Prometheus, scaled by following docs/scale-workers.md."""

import shutil
from collections.abc import Callable, Collection, Iterator, Sequence

from lab.e2e.clients import PredictionLoad
from lab.e2e.cluster import READY_TIMEOUT_SECONDS, Cluster, Deployment
from lab.e2e.commands import report, wait_for
from lab.e2e.fleet import Fleet, replace_once
from lab.e2e.images import PYTHON_IMAGE, REDIS_IMAGE
from lab.e2e.install import read_commands, run_in_shell
from lab.e2e.paths import LOGS, ROOT, SOURCE, STATE
from lab.e2e.timeline import follow_replicas
from lab.e2e.verdict import OK, ScalingVerdict
from lab.task_workers.tasks import APPS, ENVIRONMENT, Tasks, start_producer

GUIDE = ROOT / "docs" / "scale-workers.md"
GUIDE_STEPS = ("What a GPU worker needs", "Install the controller", "Enforce the policy")
NAMESPACE = "tasks"
WORKERS = Deployment("workers", 1, NAMESPACE)
BROKER = Deployment("broker", 1, NAMESPACE)
CONTROLLER = Deployment("trimtab", 1, NAMESPACE)
TASK_FOLDER = LOGS / "celery"

TASK_SECONDS = 8.0
PEAK_RPS = 0.6
NEEDED_REPLICAS = 3
"""For the peak, with two tasks at once in each."""
MAX_REPLICAS = 4
BASE_RPS = 0.2
"""One replica suffices, and the fleet is never idle for `IDLE_SECONDS`."""
IDLE_SECONDS = 30.0
LONG_TASK_SECONDS = 3 * IDLE_SECONDS
STEP_TIMEOUT_SECONDS = 300.0
SCALE_DOWN_TIMEOUT_SECONDS = 900.0


def run_celery_suite(cluster: Cluster) -> Iterator[ScalingVerdict]:
    """Deploy the workers and their broker, install the controller, and yield the verdict of each check."""
    report("starting the Celery workers")
    (packages,) = ENVIRONMENT.glob("lib/*/site-packages")
    paths = {"app": APPS, "packages": packages, "bytecode": STATE / "bytecode", "tasks": TASK_FOLDER}
    cluster.apply("celery.yaml", namespace=NAMESPACE, python_image=PYTHON_IMAGE, redis_image=REDIS_IMAGE, **paths)
    cluster.wait_until_ready(BROKER, WORKERS)
    with start_producer("celery", f"redis://{cluster.service_ip(BROKER.name, NAMESPACE)}:6379/0", TASK_FOLDER) as tasks:
        tasks.submit(0.0)
        wait_for("the first task", lambda: not tasks.unfinished(), READY_TIMEOUT_SECONDS)
        yield from CeleryChecks(cluster, tasks).run()


class CeleryChecks:
    """Checks on the running workers. Each continues from the state that the one before it left."""

    def __init__(self, cluster: Cluster, tasks: Tasks) -> None:
        self._cluster = cluster
        self._tasks = tasks
        self._fleet = Fleet(cluster, CONTROLLER, "fleet")

    def run(self) -> Iterator[ScalingVerdict]:
        """Yield the verdicts."""
        with PredictionLoad(self._submit, PEAK_RPS) as load:
            self._follow_guide()
            yield self._check_growth()
            load.rps = BASE_RPS
            yield self._check_scale_down()
        yield self._check_sleep()
        yield self._check_wake()
        yield judge_tasks(self._tasks.count, self._tasks.unfinished(), self._tasks.repeated())

    def _submit(self) -> str:
        self._tasks.submit(TASK_SECONDS)
        return OK

    def _follow_guide(self) -> None:
        shutil.rmtree(SOURCE / "fleet", ignore_errors=True)  # the gateway suite's
        *preparation, enforcement = GUIDE_STEPS
        for command in read_commands(*preparation, page=GUIDE):
            run_in_shell(command)
        self._fleet.edit_policy(WORKERS, choose_numbers)
        for command in read_commands(enforcement, page=GUIDE):
            run_in_shell(command)

    def _check_growth(self) -> ScalingVerdict:
        def has_grown() -> bool:
            return len(set(self._tasks.running().values())) >= NEEDED_REPLICAS

        counts, summary = self._follow(has_grown, "scale-up")
        failure = "" if counts[-1] >= NEEDED_REPLICAS else f"the load needs {NEEDED_REPLICAS} replicas"
        return ScalingVerdict("scale-up", summary, failure)

    def _check_scale_down(self) -> ScalingVerdict:
        peak = self._cluster.requested_replicas(WORKERS)

        def has_shrunk() -> bool:
            return self._cluster.requested_replicas(WORKERS) < peak

        _, summary = self._follow(has_shrunk, "scale-down", SCALE_DOWN_TIMEOUT_SECONDS)
        replicas = self._cluster.requested_replicas(WORKERS)
        failure = "" if 0 < replicas < peak else "expected fewer replicas, but not none"
        return ScalingVerdict("scale-down under load", f"{summary}, then {replicas}", failure)

    def _check_sleep(self) -> ScalingVerdict:
        self._tasks.submit(LONG_TASK_SECONDS)
        busy_counts, _ = self._follow(lambda: not self._tasks.unfinished(), "long-task")
        idle_counts, summary = self._follow(lambda: not self._cluster.pods.of(WORKERS.name), "sleep")
        return judge_sleep(busy_counts, idle_counts, summary)

    def _check_wake(self) -> ScalingVerdict:
        number = self._tasks.submit(1.0, priority=5, countdown=5)
        _, summary = self._follow(lambda: number not in self._tasks.unfinished(), "wake")
        failure = "the task did not run" if number in self._tasks.unfinished() else ""
        return ScalingVerdict("a task with a priority and a countdown wakes it", summary, failure)

    def _follow(
        self, condition: Callable[[], bool], phase: str, seconds: float = STEP_TIMEOUT_SECONDS
    ) -> tuple[list[int], str]:
        """Return the replicas until a condition holds and their summary, and save the controller's explanation."""
        result = follow_replicas(self._cluster, WORKERS, condition, seconds)
        self._fleet.explain(WORKERS, phase)
        return result


def choose_numbers(policy: str) -> str:
    """Set the maximum and turn on sleep in a policy from `init`, as its comments offer."""
    policy = replace_once(policy, r"^    maxReplicas: \d+", f"    maxReplicas: {MAX_REPLICAS}")
    policy = replace_once(policy, r"^    minReplicas: 1", "    minReplicas: 0")
    return replace_once(policy, r"^    # idleAfter: \S+", f"    idleAfter: {IDLE_SECONDS:g}s")


def judge_sleep(busy_counts: Sequence[int], idle_counts: Sequence[int], summary: str) -> ScalingVerdict:
    """Require that the fleet stayed awake for a task that outlasts `idleAfter`, and slept afterwards."""
    failure = ""
    if not all(busy_counts):
        failure = "the fleet slept while a task ran"
    elif idle_counts[-1]:
        failure = "the idle fleet did not sleep"
    return ScalingVerdict("sleep only after a long task", summary, failure)


def judge_tasks(count: int, unfinished: Collection[int], repeated: Collection[int]) -> ScalingVerdict:
    """Require that each of `count` tasks ran once, and to its end."""
    failure = f"lost {sorted(unfinished)}, repeated {sorted(repeated)}" if unfinished or repeated else ""
    return ScalingVerdict("each task runs once", f"lost {len(unfinished)} of {count}", failure)
