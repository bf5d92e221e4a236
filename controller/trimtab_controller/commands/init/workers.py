"""Describe the task workers that `--workers` names. They export no metrics, so only Kubernetes is asked."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from pydantic import ValidationError

from trimtab_common.deadline import Deadline
from trimtab_common.errors import ConfigError
from trimtab_common.kubernetes.client import KubeApi, list_or_empty, resource_path
from trimtab_common.policy.base import KINDS_BY_BROKER, Backlog
from trimtab_common.settings import Settings
from trimtab_controller.commands.init import operators
from trimtab_controller.commands.init.discovery import DiscoveredService, ModelServer
from trimtab_controller.commands.init.gpu_workloads import NO_METRICS
from trimtab_controller.commands.init.templates import RABBITMQ_URL_FILE
from trimtab_controller.observe.kubernetes.cluster_inventory import ClusterInventory, Workload, read_cluster
from trimtab_controller.observe.kubernetes.tick_reader import PLURALS

WORKERS_HINT = "for Celery, RQ, Dramatiq or other workers of a queue, pass --workers"
DEFAULT_GRACE_SECONDS = 30
"""Kubernetes' default `terminationGracePeriodSeconds`."""
_PREFETCH_SETTINGS = {
    "celery": "set worker_prefetch_multiplier=1, because RabbitMQ ignores --disable-prefetch",
    "dramatiq": "set the environment variable dramatiq_queue_prefetch to the threads of one process",
    "queue": "set each consumer's prefetch count (basic.qos) to the tasks that it runs at once",
}


class TaskWorkers(NamedTuple):
    """The name of the workers' Deployment or StatefulSet, and the queues that they read."""

    namespace: str
    name: str
    backlog: Backlog


def parse_flags(
    name: str | None, namespaces: Sequence[str], queues: Mapping[str, str | None], broker: str | None
) -> TaskWorkers | None:
    """Return the workers that the flags name, if any; raise `ConfigError` if the flags are incomplete or invalid.

    Args:
        queues: the value of the flag for each kind of queue: names with commas between them, or None.
    """
    given = {kind: names for kind, names in queues.items() if names is not None}
    if name is None and broker is None and not given:
        return None
    if not name or len(given) != 1:
        flags = ", ".join(f"--{kind}" for kind in queues)
        raise ConfigError(f"pass both --workers and one of {flags}, as in: --workers=workers --celery=celery")
    if len(namespaces) > 1:
        raise ConfigError("--workers names one workload, so pass only its --namespace")
    ((kind, names),) = given.items()
    backlog = _parse_backlog(kind, names, "redis" if broker is None else broker.lower())
    return TaskWorkers(namespaces[0] if namespaces else "default", name, backlog)


def _parse_backlog(kind: str, names: str, broker: str) -> Backlog:
    """Translate the flags into a policy's section; raise `ConfigError` if they do not go together."""
    if broker not in KINDS_BY_BROKER:  # Celery's flag of this name takes a URL, so the value may hold a password
        raise ConfigError(f"--broker must be {' or '.join(KINDS_BY_BROKER)}; it takes no URL")
    if kind not in KINDS_BY_BROKER[broker]:
        needed = next(other for other, kinds in KINDS_BY_BROKER.items() if kind in kinds)
        flags = ", ".join(f"--{each}" for each in KINDS_BY_BROKER[broker])
        raise ConfigError(f"--{kind} needs --broker={needed}; with {broker}, pass one of {flags}")
    section: dict[str, object] = {kind: [each.strip() for each in names.split(",")], "broker": broker}
    if broker == "rabbitmq":
        section["urlFile"] = RABBITMQ_URL_FILE
    try:
        return Backlog.model_validate(section)
    except ValidationError as error:
        raise ConfigError(f"invalid queue names in --{kind}: {error.errors()[0]['msg']}") from error


def find_service(
    settings: Settings, workers: TaskWorkers, deadline: Deadline
) -> tuple[ClusterInventory, list[DiscoveredService], list[str]]:
    """Return the cluster inventory, the workers' service unless Trimtab cannot scale it, and any warnings.

    Raises:
        TrimtabError: Kubernetes is turned off or unavailable.
    """
    kube = KubeApi.connect(settings)
    if kube is None:
        raise ConfigError("--workers needs Kubernetes, which is turned off or has no kubeconfig; see --kubeconfig")
    namespace = workers.namespace
    specs = _list_workloads(kube, namespace, deadline)
    cluster = read_cluster(kube, [namespace], deadline)
    problems = list(cluster.refused)
    workload = next((each for each in specs if each[1] == workers.name), None)
    if workload is None:
        others = ", ".join(sorted(name for _, name in specs))
        hint = f"it has {others}" if others else "see --namespace"
        return cluster, [], [*problems, f"namespace {namespace} has no Deployment named {workers.name}; {hint}"]
    scaler = cluster.scalers.get((namespace, workload))
    service = DiscoveredService(
        namespace=namespace,
        name=workers.name,
        target=ModelServer(NO_METRICS, {"namespace": namespace}, 0.0),
        instances=specs[workload].get("replicas", 1),
        key="pod",
        endpoint="",
        p95_seconds=None,
        workload=workload,
        scalers=() if scaler is None else (scaler,),
        backlog=workers.backlog,
    )
    service = operators.check_replicas(kube, service, deadline, problems)
    if scaler is not None and scaler.owner:
        problems.append(f"{scaler.scaler.word} {scaler.name} belongs to {scaler.owner}, so Trimtab cannot manage it")
        return cluster, [], problems
    if service.replicas_conflict:
        return cluster, [], problems
    spec = specs[workload]
    problems += [*_check_grace_period(workload, spec), *_check_beat(spec), *_advise_on_prefetch(workers.backlog)]
    return cluster, [service], problems


def _list_workloads(kube: KubeApi, namespace: str, deadline: Deadline) -> dict[Workload, Mapping[str, Any]]:
    """Return the specs of a namespace's workloads, which may have no pods at present."""
    return {
        (kind, item["metadata"]["name"]): item["spec"]
        for kind, plural in PLURALS.items()
        for item in list_or_empty(kube, resource_path("apps/v1", plural, namespace), deadline=deadline)["items"]
    }


def _check_grace_period(workload: Workload, spec: Mapping[str, Any]) -> list[str]:
    """Warn if the pods have no more than the default time to finish their tasks."""
    seconds = spec["template"]["spec"].get("terminationGracePeriodSeconds", DEFAULT_GRACE_SECONDS)
    if seconds > DEFAULT_GRACE_SECONDS:
        return []
    fix = f"if a task can take longer, raise terminationGracePeriodSeconds in {' '.join(workload)}"
    return [f"a scale-down gives running tasks {seconds} s to finish; {fix}"]


def _check_beat(spec: Mapping[str, Any]) -> list[str]:
    """Warn if a Celery worker also sends the periodic tasks."""
    for container in spec["template"]["spec"].get("containers", ()):
        words = " ".join([*container.get("command", ()), *container.get("args", ())]).split()  # perhaps `sh -c`
        if "worker" in words and not {"-B", "--beat"}.isdisjoint(words[words.index("worker") :]):
            harm = "each replica sends the periodic tasks, and a sleeping fleet sends none"
            return [f"with `celery worker -B`, {harm}; run `celery beat` in its own Deployment"]
    return []


def _advise_on_prefetch(backlog: Backlog) -> list[str]:
    """Say how to keep waiting tasks in RabbitMQ, where they can be counted. Only the workers' code has the setting."""
    if backlog.broker != "rabbitmq":
        return []
    return [f"prefetched tasks add no replica; unless tasks are short, {_PREFETCH_SETTINGS[backlog.kind]}"]
