"""`trimtab init`: discover model servers, and write their policies and an installation. Writes only to its folder."""

import json
import os
import sys
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import Any

from trimtab._clock import SYSTEM_CLOCK
from trimtab._project import DOCS
from trimtab_common.deadline import Deadline
from trimtab_common.errors import ConfigError, DependencyError
from trimtab_common.kubernetes.client import KubeApi
from trimtab_common.policy.load import load_paths
from trimtab_common.settings import Settings
from trimtab_common.terminal import print_safe
from trimtab_controller.commands.init import (
    addresses,
    discovery,
    gateway,
    gpu_workloads,
    hpa_metrics,
    manifest_copy,
    next_steps,
    operators,
    other_jobs,
    scaled_object,
    templates,
    workers,
)
from trimtab_controller.commands.init.choice_flags import NO_FLAGS, ChoiceFlags, Choices
from trimtab_controller.commands.init.choices import assign_choices
from trimtab_controller.commands.init.discovery import DiscoveredService, namespace_of
from trimtab_controller.commands.init.installation import Installation, check_installation, plan_installation
from trimtab_controller.commands.init.naming import assign_names, file_name
from trimtab_controller.commands.init.policy_update import update_policy
from trimtab_controller.commands.init.pools import link_pools
from trimtab_controller.commands.init.repeated_warnings import merge_repeated
from trimtab_controller.commands.table import table
from trimtab_controller.observe.kubernetes.cluster_inventory import (
    ClusterInventory,
    find_gpu_namespaces,
    read_cluster,
)
from trimtab_controller.observe.prometheus.client import PrometheusServer
from trimtab_controller.observe.prometheus.response import Labels, QueryResult
from trimtab_controller.observe.prometheus.retry import Retrier

DISCOVERY_TIMEOUT_SECONDS = 60.0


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
    flags: ChoiceFlags = NO_FLAGS,
) -> int:
    """Discover model servers, print them, and write their policies into `folder`. Return 1 if none is found, else 0.

    Args:
        given: the settings that were passed as flags, which are repeated in the suggested next command.
        only: the namespaces to search; empty for all.
        image: the image to install; empty for the one in the manifests.
        with_scaled_objects: also write a ScaledObject for each service without an autoscaler.
        with_prometheus: if false, look only for GPU workloads.
        task_workers: write a policy for these instead of searching.
        flags: the user's choices, which are also written into existing policies.

    Raises:
        TrimtabError: Prometheus is unavailable, a choice is invalid or missing, or the folder cannot be written.
    """
    cluster, fleet, problems = _find_services(settings, only, task_workers, with_prometheus=with_prometheus)
    problems += hpa_metrics.check_readable(fleet, cluster)
    cluster_known = bool(cluster.ports) and not cluster.refused
    try:
        fleet = assign_choices(fleet, flags, cluster_known=cluster_known) if fleet else []
    except ConfigError:
        _warn(problems)  # they may say why a named service was left out
        raise
    files = {file_name(service): templates.render_policy(service, cluster_known=cluster_known) for service in fleet}
    installed = not overwrite and (folder / templates.KUSTOMIZATION).exists()
    has_cluster = bool(cluster.ports) or task_workers is not None
    installation = Installation(gateway_url=None if has_cluster or installed else gateway.LOCAL_URL)
    if fleet and has_cluster and not installed:
        installation = plan_installation(settings, folder, cluster, fleet, problems, image=image)
    elif installed:
        problems += check_installation(folder, fleet, image)
    files |= installation.files
    if with_scaled_objects:
        needs_prometheus = any(service.has_metrics for service in fleet)
        url = addresses.choose_prometheus(settings, cluster, fleet, []) if needs_prometheus else ""
        files |= scaled_object.render_files(fleet, url, problems)
    new, kept = _write_folder(folder, files, fleet, problems, overwrite=overwrite)
    copies = _copy_manifests(folder, problems, overwrite=overwrite) if fleet else []
    problems += _check_folder(folder, fleet, kept)
    can_install = installed or bool(installation.files)
    steps = [next_steps.format_plan_command(folder, given)] if fleet else []
    if fleet and can_install:
        steps = next_steps.list_install_commands(folder, fleet, given, installation.preparation)
    rows = [_summary_row(service) for service in fleet]
    advice = templates.manifest_advice(fleet)
    routes = gateway.list_routes(fleet)
    if as_json:
        written = [str(folder / name) for name in (*new, *copies)]
        document = {"services": rows, "files": written, "problems": problems, "advice": advice, "next_steps": steps}
        routing = {"url": installation.gateway_url, "routes": [asdict(route) for route in routes]}
        print_safe(json.dumps({**document, "gateway": routing}, indent=2, ensure_ascii=False))
    elif rows:
        print_safe(table([name.replace("_", " ").upper() for name in rows[0]], [[*row.values()] for row in rows]))
    _warn(problems)
    if fleet and not as_json:
        copied = f", copied Trimtab's manifests into {folder / manifest_copy.COPY_FOLDER}" if copies else ""
        print_safe(f"\nWrote {len(new)} of {len(files)} files into {folder}{copied}, and changed nothing else.")
        lines = [installation.summary, _describe_modes(fleet, kept), *advice]
        lines.append(f"\n{gateway.format_routes(routes, installation.gateway_url)}" if task_workers is None else "")
        lines.append("\nNext steps:" if can_install else "\nTo see what Trimtab would do:")
        lines += [f"  {step}" for step in steps]
        if installation.gateway_url == gateway.LOCAL_URL:
            lines.append(gateway.format_local_steps(fleet, given))
        print_safe("\n".join(filter(None, lines)))
    return 0 if fleet else 1


def _warn(problems: Sequence[str]) -> None:
    for problem in merge_repeated(problems):
        print_safe(f"trimtab: {problem}", sys.stderr)


def _describe_modes(fleet: Sequence[DiscoveredService], kept: Collection[str]) -> str:
    """Say which services Trimtab will act on; empty if this run has set no mode."""
    if enforced := [service.policy_key for service in fleet if service.choices.is_enforced]:
        return f"Trimtab will act on {', '.join(enforced)}."
    if any(file_name(service) in kept for service in fleet):
        return ""
    return "Trimtab will only observe. To have it act on a service, run init again with --enforce=NAME."


def _write_folder(
    folder: Path, files: Mapping[str, str], fleet: Sequence[DiscoveredService], problems: list[str], *, overwrite: bool
) -> tuple[list[str], set[str]]:
    """Write the new files, and the choices into existing policies. Return the names of those written and kept."""
    existing = {name for name in files if os.path.lexists(folder / name)}
    kept = set[str]() if overwrite else existing
    new = {name: text for name, text in files.items() if name not in kept}
    updated = {
        name: update_policy(folder / name, files[name], service.choices)
        for service in fleet
        if (name := file_name(service)) in kept and service.choices != Choices()
    }
    if others := existing - updated.keys():
        action = "overwritten" if overwrite else "kept as they are"
        problems.append(f"{action}: {', '.join(str(folder / name) for name in sorted(others))}")
    if new and not overwrite and (folder / templates.KUSTOMIZATION).exists():
        problems.append(
            f"to install the new ones too, add them to `files` in {folder / templates.KUSTOMIZATION}: "
            f"{', '.join(new)}. "
            f"A new namespace also needs RBAC permissions, and a --namespace flag for the gateway: {DOCS}/install.md"
        )
    _write_files(folder, new | updated)
    return [*new, *updated], kept


def _find_services(
    settings: Settings, only: Sequence[str], task_workers: workers.TaskWorkers | None, *, with_prometheus: bool
) -> tuple[ClusterInventory, list[DiscoveredService], list[str]]:
    """Look up the named task workers, or else discover model servers. Return the same as `discover_fleet`."""
    if task_workers is not None:
        return workers.find_service(settings, task_workers, Deadline.after(DISCOVERY_TIMEOUT_SECONDS))
    search = Search.BOTH if with_prometheus else Search.GPU_WORKLOADS
    return discover_fleet(settings, only, SYSTEM_CLOCK.time(), None, search)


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
    if kube is None or search is Search.PROMETHEUS:
        raise error
    ports = read_cluster(kube, (), Deadline.after(DISCOVERY_TIMEOUT_SECONDS)).prometheus()
    if ports or settings.prometheus_url != Settings().prometheus_url:
        raise type(error)(error.system, f"{error.message} (to do without it, pass --no-prometheus)") from error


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
    if bounds := service.choices.replicas:
        action += f", scale from {bounds.low} to {bounds.high} replicas"
    elif is_managed:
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


def _write_files(folder: Path, files: Mapping[str, str]) -> None:
    """Write text files under a folder, creating directories as needed; raise `ConfigError` if that fails."""
    try:
        for name, text in files.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_text(text, encoding="utf-8")
    except OSError as error:
        raise ConfigError(f"{error.filename}: {error.strerror}") from error
