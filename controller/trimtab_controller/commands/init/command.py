"""`trimtab init`: discover model servers and write an observe-only policy for each. Writes only to its folder."""

import json
import os
import shlex
import sys
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from trimtab._clock import SYSTEM_CLOCK
from trimtab._project import DOCS
from trimtab_common.deadline import Deadline
from trimtab_common.errors import ConfigError, DependencyError
from trimtab_common.kubernetes.client import KubeApi
from trimtab_common.policy.load import load_paths
from trimtab_common.settings import Settings, Url, flag_name
from trimtab_common.terminal import print_safe
from trimtab_controller.commands.init import (
    discovery,
    gateway,
    gpu_workloads,
    hpa_metrics,
    manifest_copy,
    operators,
    other_jobs,
    scaled_object,
    templates,
    workers,
)
from trimtab_controller.commands.init.discovery import DiscoveredService, namespace_of
from trimtab_controller.commands.init.naming import assign_names, file_name, has_real_namespace
from trimtab_controller.commands.init.pools import link_pools
from trimtab_controller.commands.table import table
from trimtab_controller.observe.kubernetes.cluster_inventory import (
    ClusterInventory,
    ServicePort,
    find_gpu_namespaces,
    read_cluster,
)
from trimtab_controller.observe.prometheus.client import PrometheusServer
from trimtab_controller.observe.prometheus.response import Labels, QueryResult
from trimtab_controller.observe.prometheus.retry import Retrier

DISCOVERY_TIMEOUT_SECONDS = 60.0
LOCAL_HOSTS = ("localhost", "127.0.0.1", "::1")


class Search(Enum):
    """Where to look for model servers."""

    PROMETHEUS = auto()
    GPU_WORKLOADS = auto()
    BOTH = auto()


def init(
    settings: Settings,
    folder: Path,
    given: Mapping[str, Any],
    *,
    only: Sequence[str],
    image: str,
    overwrite: bool,
    as_json: bool,
    with_scaled_objects: bool = False,
    with_prometheus: bool = True,
    task_workers: workers.TaskWorkers | None = None,
) -> int:
    """Discover model servers, print them, and write their policies into `folder`. Return 1 if none is found, else 0.

    Args:
        given: the settings that were passed as flags, which are repeated in the suggested next command.
        only: the namespaces to search; empty for all.
        image: the image to install; empty for the one in the manifests.
        with_scaled_objects: also write a ScaledObject for each service without an autoscaler.
        with_prometheus: if false, look only for GPU workloads.
        task_workers: write a policy for these instead of searching.

    Raises:
        TrimtabError: Prometheus is unavailable, or the folder cannot be written.
    """
    cluster, fleet, problems = _find_services(settings, only, task_workers, with_prometheus=with_prometheus)
    problems += hpa_metrics.check_readable(fleet, cluster)
    cluster_known = bool(cluster.ports) and not cluster.refused
    files = {file_name(service): templates.render_policy(service, cluster_known=cluster_known) for service in fleet}
    url = _in_cluster_url("Prometheus", settings.prometheus_url, cluster.prometheus(), [])
    objects = scaled_object.render_files(fleet, url, problems) if with_scaled_objects else {}
    rows = [_summary_row(service) for service in fleet]
    installed = not overwrite and (folder / templates.KUSTOMIZATION).exists()
    has_cluster = bool(cluster.ports) or task_workers is not None
    gateway_url = None if has_cluster or installed else gateway.LOCAL_URL
    problems += _ask_for_rabbitmq_url(fleet, is_installed=installed)
    if fleet and has_cluster and not installed:
        namespace_counts = Counter(service.namespace for service in fleet if has_real_namespace(service)) or Counter(
            ["default"]
        )
        urls = _installation_urls(settings, cluster, fleet, namespace_counts, problems)
        policies = sorted({*files, *(path.name for path in folder.glob("*.yaml"))} - {templates.KUSTOMIZATION})
        served = [service.namespace for service in fleet if service.backlog is None]
        files |= templates.render_installation(
            policies,
            manifest_copy.relative_manifests(folder),
            namespace_counts,
            urls,
            image,
            gateway_namespaces=served,
            with_rabbitmq=_uses_broker(fleet, "rabbitmq"),
        )
        gateway_url = gateway.in_cluster_url(templates.home_namespace(namespace_counts)) if served else None
    files |= objects
    existing = {name for name in files if os.path.lexists(folder / name)}
    kept = set[str]() if overwrite else existing
    new = {name: text for name, text in files.items() if name not in kept}
    if existing:
        action = "overwritten" if overwrite else "kept as they are"
        problems.append(f"{action}: {', '.join(str(folder / name) for name in sorted(existing))}")
    if installed and new:
        problems.append(
            f"to install the new ones too, add them to `files` in {folder / templates.KUSTOMIZATION}: "
            f"{', '.join(new)}. "
            f"A new namespace also needs RBAC permissions, and a --namespace flag for the gateway: {DOCS}/install.md"
        )
    _write_files(folder, new)
    copies = _copy_manifests(folder, problems, overwrite=overwrite) if fleet else []
    problems += _check_folder(folder, fleet, kept)
    advice = templates.manifest_advice(fleet)
    routes = gateway.list_routes(fleet)
    if as_json:
        written = [str(folder / name) for name in (*new, *copies)]
        document = {"services": rows, "files": written, "problems": problems}
        routing = {"url": gateway_url, "routes": [asdict(route) for route in routes]}
        print_safe(json.dumps({**document, "advice": advice, "gateway": routing}, indent=2, ensure_ascii=False))
    elif rows:
        print_safe(table([name.replace("_", " ").upper() for name in rows[0]], [[*row.values()] for row in rows]))
    for problem in problems:
        print_safe(f"trimtab: {problem}", sys.stderr)
    if fleet and not as_json:
        copied = f", copied Trimtab's manifests into {folder / manifest_copy.COPY_FOLDER}" if copies else ""
        print_safe(
            f"\nWrote {len(new)} of {len(files)} files into {folder}{copied}, and changed nothing else. "
            "To see what Trimtab would do:"
        )
        steps = _format_next_steps(folder, given, task_workers, can_install=templates.KUSTOMIZATION in files)
        print_safe("\n".join([steps, *advice]))
        if gateway_url == gateway.LOCAL_URL:
            print_safe(gateway.format_local_steps(fleet, given))
        if task_workers is None:
            print_safe(f"\n{gateway.format_routes(routes, gateway_url)}")
    return 0 if fleet else 1


def _find_services(
    settings: Settings, only: Sequence[str], task_workers: workers.TaskWorkers | None, *, with_prometheus: bool
) -> tuple[ClusterInventory, list[DiscoveredService], list[str]]:
    """Look up the named task workers, or else discover model servers. Return the same as `discover_fleet`."""
    if task_workers is not None:
        return workers.find_service(settings, task_workers, Deadline.after(DISCOVERY_TIMEOUT_SECONDS))
    search = Search.BOTH if with_prometheus else Search.GPU_WORKLOADS
    return discover_fleet(settings, only, SYSTEM_CLOCK.time(), None, search)


def _uses_broker(fleet: Sequence[DiscoveredService], broker: str) -> bool:
    """Return whether a service's workers take their tasks from this kind of broker."""
    return any(service.backlog is not None and service.backlog.broker == broker for service in fleet)


def _ask_for_rabbitmq_url(fleet: Sequence[DiscoveredService], *, is_installed: bool) -> list[str]:
    """Say how the controller gets the URL of the management API, whose password `init` must not write."""
    if not _uses_broker(fleet, "rabbitmq"):
        return []
    need = "the controller needs the URL of RabbitMQ's management API, with a user that has the tag `monitoring`"
    if is_installed:
        return [f"{need}, in {templates.RABBITMQ_URL_FILE}; see {DOCS}/scale-workers.md#mount-a-url-with-a-password"]
    return [f"{need}. Store it: {templates.rabbitmq_secret_command(fleet[0].namespace)}"]


def _installation_urls(
    settings: Settings,
    cluster: ClusterInventory,
    fleet: Sequence[DiscoveredService],
    namespaces: Counter[str],
    problems: list[str],
) -> dict[str, str]:
    """Return the variables with Prometheus' URL if a service needs it, and Redis' if there is one."""
    urls = {}
    if any(service.has_metrics for service in fleet):
        ports = cluster.prometheus()
        urls["TRIMTAB_PROMETHEUS_URL"] = _in_cluster_url("Prometheus", settings.prometheus_url, ports, problems)
    # A Redis elsewhere may belong to another application. Trimtab's own needs its component, which has the password.
    redis = [port for port in cluster.redis() if port.namespace in namespaces and port.service != "trimtab-redis"]
    has_broker = _uses_broker(fleet, "redis")  # a new Redis would not have their tasks
    if redis or has_broker or urlsplit(settings.redis_url).hostname not in LOCAL_HOSTS:
        urls[templates.REDIS_URL] = _in_cluster_url("Redis", settings.redis_url, redis, problems)
    else:
        command = templates.redis_secret_command(templates.home_namespace(namespaces))
        problems.append(f"no Redis of yours was found, so the installation runs one. Create its password: {command}")
    return urls


def _copy_manifests(folder: Path, problems: list[str], *, overwrite: bool) -> list[str]:
    """Write the copy of the manifests that the folder's kustomization needs, if any; return the new files' names.

    An existing copy is kept as a whole, because a mix of two releases may not install.
    """
    if not manifest_copy.uses_copy(folder / templates.KUSTOMIZATION):
        return []
    copy = folder / manifest_copy.COPY_FOLDER
    if overwrite or not os.path.lexists(copy):
        files = manifest_copy.read_manifests()
        _write_files(folder, files)
        return list(files)
    if not manifest_copy.is_current(folder):
        problems.append(f"{copy} differs from this release's manifests; to update it, delete it and run init again")
    return []


def _check_folder(folder: Path, fleet: Sequence[DiscoveredService], kept: set[str]) -> list[str]:
    """Report policies that cannot be loaded, and services whose file name is taken by a policy for other series."""
    if not fleet:
        return []
    loaded = load_paths([folder])
    problems = [f"rejected: {fault}" for fault in loaded.faults]
    selectors = [item.policy.spec.instances.selector for item in loaded.policies]
    valid_files = {Path(item.file).name for item in loaded.policies}
    links = {item.policy.key: item.policy.prefill_key for item in loaded.policies}
    for service in fleet:
        name = file_name(service)
        if service.prefill and name in kept and not links.get(f"{service.namespace}/{service.name}"):
            problems.append(
                f"add `prefill: {service.prefill}` to `routing` in {folder / name}, to use its prefill pods"
            )
        selector = service.target.selector
        is_covered = any(other.items() <= selector.items() or selector.items() <= other.items() for other in selectors)
        if name in kept and name in valid_files and not is_covered:
            problems.append(
                f"no policy was written for {json.dumps(selector, ensure_ascii=False)}: {folder / name} exists and "
                "has another selector. If it is for another service, rename that file and its policy, "
                "and run init again"
            )
    return problems


def _format_next_steps(
    folder: Path, given: Mapping[str, Any], task_workers: workers.TaskWorkers | None, *, can_install: bool
) -> str:
    """Format the commands that plan and install. A broker's address may work only in the controller's pod."""
    flags = [f"{flag_name(name)}={value}" for name, value in given.items() if value is not None]
    plan = shlex.join(["trimtab", "plan", f"--policies={folder}", *flags])
    apply = shlex.join(["kubectl", "apply", "-k", str(folder)])
    if not can_install:
        return f"  {plan}"
    if task_workers is None:
        return f"  {plan}\nTo install it in observe mode:\n  {apply}"
    kubectl = f"kubectl -n {task_workers.namespace}"
    return (
        f"  {apply}  # in observe mode\n"
        f"  {kubectl} rollout status deploy/trimtab\n"
        f"  {kubectl} exec deploy/trimtab -- trimtab plan"
    )


def discover_fleet(
    settings: Settings,
    only: Sequence[str],
    at: float,
    retrier: Retrier | None = None,
    search: Search = Search.PROMETHEUS,
) -> tuple[ClusterInventory, list[DiscoveredService], list[str]]:
    """Discover model services at Unix time `at`; return the cluster inventory, the services and any warnings.

    Args:
        retrier: repeats queries after transient errors. Without it, each is sent once.
    """
    deadline = Deadline.after(DISCOVERY_TIMEOUT_SECONDS)
    problems = list[str]()
    kube = None
    try:
        kube = KubeApi.connect(settings)
    except ConfigError as error:
        problems.append(str(error))
    server = PrometheusServer(settings.prometheus_url, settings) if retrier is None else retrier.server

    def ask(query: str) -> QueryResult[Labels]:
        """Run an instant query at the time of the discovery."""
        request = partial(server.instant_query, query, at)
        return request(deadline) if retrier is None else retrier.call(request)

    all_targets = []
    outage = None
    try:
        if search is not Search.GPU_WORKLOADS:
            server.reload_credentials()
            all_targets = discovery.find_model_servers(ask)
    except DependencyError as error:
        _raise_if_prometheus_is_expected(error, settings, kube, search)
        outage = error
        problems.append(f"no Prometheus was found, so only GPU workloads are listed; see --prometheus-url: {error}")
    targets = [target for target in all_targets if not only or namespace_of(target.labels) in only]
    namespaces = _namespaces_of(targets)
    if kube is not None and search is not Search.PROMETHEUS:
        namespaces.update(only or find_gpu_namespaces(kube, Deadline.after(DISCOVERY_TIMEOUT_SECONDS), problems))
    cluster = read_cluster(kube, namespaces, Deadline.after(DISCOVERY_TIMEOUT_SECONDS)) if kube else ClusterInventory()
    targets = _of_this_cluster(targets, cluster, problems)
    fleet, skipped = discovery.group_into_services(targets, cluster, ask)
    if search is not Search.PROMETHEUS:
        without_metrics, left_out = gpu_workloads.find_services(cluster, all_targets)
        fleet = [*fleet, *without_metrics]
        skipped += left_out
    if outage is not None and not (fleet or skipped):
        message = f"{outage.message}. No pod with a GPU was found either; {workers.WORKERS_HINT}"
        raise type(outage)(outage.system, message) from outage
    fleet, renamed = assign_names(fleet)
    fleet, unpaired = link_pools(fleet)
    skipped += unpaired
    problems += [*cluster.refused, *skipped, *renamed]
    if kube is not None:
        read_deadline = Deadline.after(DISCOVERY_TIMEOUT_SECONDS)
        fleet = [operators.check_replicas(kube, service, read_deadline, problems) for service in fleet]
    problems += [_explain_assumed_port(service) for service in fleet if service.is_port_assumed]
    has_prometheus = search is not Search.GPU_WORKLOADS and outage is None
    left_out_jobs = other_jobs.explain_other_jobs(ask, all_targets, only) if has_prometheus else {}
    if not fleet and not skipped:
        problems += _explain_empty_search(settings, only, search, all_targets, ask, explained_jobs=left_out_jobs)
    problems += sorted(message for messages in left_out_jobs.values() for message in messages)
    return cluster, fleet, problems


def _explain_assumed_port(service: DiscoveredService) -> str:
    """Ask for a check of an endpoint that neither the labels nor Kubernetes have confirmed."""
    note = ". Its metrics are pushed, so only Kubernetes knows its pods' addresses" if service.target.is_pushed else ""
    return (
        f"the port of {service.namespace}/{service.name} is unknown, so its policy assumes {service.endpoint}: "
        f"check `instances.endpoint`{note}"
    )


def _namespaces_of(targets: Sequence[discovery.ModelServer]) -> set[str]:
    """Return the namespaces that the servers' labels name."""
    return {namespace for target in targets if (namespace := namespace_of(target.labels))}


def _explain_empty_search(
    settings: Settings,
    only: Sequence[str],
    search: Search,
    targets: Sequence[discovery.ModelServer],
    ask: discovery.RunQuery,
    *,
    explained_jobs: Collection[str],
) -> list[str]:
    """Say what was not found, and what may help."""
    where = f" in {' or '.join(only)}" if only else ""
    if search is Search.GPU_WORKLOADS:
        other_servers = f"{DOCS}/policies.md shows a policy for any other server"
        return [f"no pod with a GPU was found{where}; {other_servers}", workers.WORKERS_HINT]
    others = _namespaces_of(targets) - set(only)
    advice = f"configure it to scrape your model servers; {DOCS}/presets.md has their metrics ports and paths"
    if others:
        advice = f"there are model servers in {', '.join(sorted(others))}"
    hints = discovery.suggest_other_servers(ask, only, explained_jobs) or ([] if explained_jobs else [advice])
    if not targets:
        hints = [*hints, workers.WORKERS_HINT]
    return [f"{settings.prometheus_url} has no metrics of a known model server{where}", *hints]


def _raise_if_prometheus_is_expected(
    error: DependencyError, settings: Settings, kube: KubeApi | None, search: Search
) -> None:
    """Raise Prometheus' error unless there seems to be none, or servers with metrics would get policies without."""
    if kube is None:
        raise error
    ports = read_cluster(kube, (), Deadline.after(DISCOVERY_TIMEOUT_SECONDS)).prometheus()
    hints = [f"To reach it: kubectl port-forward -n {p.namespace} svc/{p.service} 9090:{p.port} &" for p in ports[:1]]
    message = ". ".join([error.message, *hints])
    if search is Search.PROMETHEUS:
        raise type(error)(error.system, message) from error
    if ports or settings.prometheus_url != Settings().prometheus_url:
        raise type(error)(error.system, f"{message} (to do without it, pass --no-prometheus)") from error


def _of_this_cluster(
    targets: list[discovery.ModelServer], cluster: ClusterInventory, problems: list[str]
) -> list[discovery.ModelServer]:
    """Leave out the servers of other clusters."""
    clusters = Counter(target.labels["cluster"] for target in targets if "cluster" in target.labels)
    if len(clusters) > 1:  # one Thanos or Mimir for all of them
        local_counts = Counter(
            t.labels["cluster"] for t in targets if "cluster" in t.labels and t.place in cluster.workloads
        )
        local_cluster = local_counts.most_common(1)[0][0] if local_counts else None
        targets = [target for target in targets if target.labels.get("cluster") == local_cluster]
        which = (
            f"this one is {local_cluster}" if local_counts else "cannot tell which one to use: pass its --kubeconfig"
        )
        problems.append(f"Prometheus has series of the clusters {', '.join(sorted(clusters))}; {which}")
    return targets


def _summary_row(service: DiscoveredService) -> dict[str, Any]:
    """Summarize a discovered service for the output table: its server type, autoscaler and what Trimtab would do."""
    scaler = service.scaler
    action = "publish endpoint weights"
    is_managed = scaler and scaler.low and not scaler.owner and not service.replicas_conflict
    if is_managed:
        action += ", raise minReplicas when load needs it"
    return {
        "service": f"{service.namespace}/{service.name}",
        "server": service.target.preset.name if service.backlog is None else service.backlog.kind,
        "instances": service.instances,
        "scaled_by": "; ".join(
            f"{autoscaler.scaler.word} {autoscaler.name}, {autoscaler.low} to {autoscaler.high}"
            for autoscaler in service.scalers
        )
        or None,
        "trimtab_would": action if service.backlog is None else "scale the workers for their backlog",
    }


def _in_cluster_url(system: str, url: Url, ports: Sequence[ServicePort], problems: list[str]) -> str:
    """Replace a localhost URL with the address of the first matching Service, so that it works from a pod.

    Other URLs are returned unchanged. If there is no such Service, a warning is added to `problems`.
    """
    parts = urlsplit(url)
    if parts.hostname not in LOCAL_HOSTS:
        return url
    if not ports:
        problems.append(
            f"no Service of {system} was found: in {templates.KUSTOMIZATION}, write its URL in place of {url}"
        )
        return url
    return parts._replace(netloc=f"{ports[0].service}.{ports[0].namespace}:{ports[0].port}").geturl()


def _write_files(folder: Path, files: Mapping[str, str]) -> None:
    """Write text files under a folder, creating directories as needed; raise `ConfigError` if that fails."""
    try:
        for name, text in files.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_text(text, encoding="utf-8")
    except OSError as error:
        raise ConfigError(f"{error.filename}: {error.strerror}") from error
