"""List the commands that follow `trimtab init`, in the order in which they must run."""

import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from trimtab_common.settings import flag_name
from trimtab_controller.commands.init.discovery import DiscoveredService
from trimtab_controller.commands.init.naming import has_real_namespace
from trimtab_controller.observe.kubernetes.cluster_inventory import ClusterInventory


def list_namespace_commands(fleet: Sequence[DiscoveredService], cluster: ClusterInventory) -> list[str]:
    """Return a command for each namespace that only the metrics name. It does no harm if that one exists.

    The kustomization must not have them, because `kubectl delete -k` would then delete the servers too.
    """
    existing = {"default", *(port.namespace for port in cluster.ports), *(pod[0] for pod in cluster.workloads)}
    unseen = {service.namespace for service in fleet if has_real_namespace(service) and service.workload is None}
    return [
        f"kubectl create namespace {namespace} --dry-run=client -o yaml | kubectl apply -f -"
        for namespace in sorted(unseen - existing)
    ]


def list_install_commands(
    folder: Path, fleet: Sequence[DiscoveredService], given: Mapping[str, Any], preparation: Sequence[str]
) -> list[str]:
    """Return the `preparation`, followed by the commands that install and then show what the controller does."""
    service = next((each for each in fleet if each.choices.is_enforced), fleet[0])
    is_unique = sum(each.name == service.name for each in fleet) == 1
    commands = [*preparation, shlex.join(["kubectl", "apply", "-k", str(folder)])]
    flags = _repeat_flags({"kubeconfig": given.get("kubeconfig")})
    commands = [command.replace("kubectl ", f"{shlex.join(['kubectl', *flags])} ") for command in commands]
    name = service.name if is_unique else service.policy_key
    return [*commands, shlex.join(["trimtab", "status", *flags]), shlex.join(["trimtab", "explain", name, *flags])]


def format_plan_command(folder: Path, given: Mapping[str, Any]) -> str:
    """Return the command that previews the policies where there is no cluster to install them in."""
    return shlex.join(["trimtab", "plan", f"--policies={folder}", *_repeat_flags(given)])


def _repeat_flags(given: Mapping[str, Any]) -> list[str]:
    return [f"{flag_name(name)}={value}" for name, value in given.items() if value is not None]
