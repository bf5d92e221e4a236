"""Decide what an installation for the discovered services contains, and what it needs before it is applied."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from trimtab._project import DOCS
from trimtab_common.settings import Settings
from trimtab_controller.commands.init import addresses, gateway, manifest_copy, next_steps, templates
from trimtab_controller.commands.init.discovery import DiscoveredService
from trimtab_controller.commands.init.naming import file_name, has_real_namespace
from trimtab_controller.observe.kubernetes.cluster_inventory import ClusterInventory

RABBITMQ_NEED = "the controller needs the URL of RabbitMQ's management API, with a user that has the tag `monitoring`"


@dataclass(frozen=True, slots=True)
class Installation:
    """The kustomize files by path, the commands that must run before they are applied, and what they connect to."""

    files: Mapping[str, str] = field(default_factory=dict)
    preparation: Sequence[str] = ()
    gateway_url: str | None = None
    summary: str = ""


def plan_installation(
    settings: Settings,
    folder: Path,
    cluster: ClusterInventory,
    fleet: Sequence[DiscoveredService],
    problems: list[str],
    *,
    image: str,
) -> Installation:
    """Render a new installation for the services, and for the policies that the folder already has."""
    namespaces = Counter(service.namespace for service in fleet if has_real_namespace(service)) or Counter(["default"])
    home = templates.home_namespace(namespaces)
    preparation = next_steps.list_namespace_commands(fleet, cluster)
    variables = {}
    uses = []
    if any(service.has_metrics for service in fleet):
        variables["TRIMTAB_PROMETHEUS_URL"] = url = addresses.choose_prometheus(settings, cluster, fleet, problems)
        uses.append(f"Prometheus at {url}")
        if settings.prometheus_tenant:
            variables["TRIMTAB_PROMETHEUS_TENANT"] = settings.prometheus_tenant
        problems += addresses.warn_of_credentials(settings)
    if redis := addresses.choose_redis(settings, cluster, namespaces, problems, is_broker=_uses_broker(fleet, "redis")):
        variables[templates.REDIS_URL] = redis
        uses.append(f"Redis at {redis}. If that needs a password, see the end of {folder / templates.KUSTOMIZATION}")
    else:
        preparation.append(templates.redis_secret_command(home))
        uses.append("a Redis of its own")
    if with_rabbitmq := _uses_broker(fleet, "rabbitmq"):
        problems.append(f"{RABBITMQ_NEED}: fill it in below")
        preparation.append(templates.rabbitmq_secret_command(home))
    policies = {*map(file_name, fleet), *(path.name for path in folder.glob("*.yaml"))} - {templates.KUSTOMIZATION}
    served = [service.namespace for service in fleet if service.backlog is None]
    files = templates.render_installation(
        sorted(policies),
        manifest_copy.relative_manifests(folder),
        namespaces,
        variables,
        image,
        gateway_namespaces=served,
        with_rabbitmq=with_rabbitmq,
    )
    summary = f"The controller will run in namespace {home}, with {' and '.join(uses)}."
    return Installation(files, preparation, gateway.in_cluster_url(home) if served else None, summary)


def check_installation(folder: Path, fleet: Sequence[DiscoveredService], image: str) -> list[str]:
    """Say what an existing kustomization, which is never edited, may lack for this run."""
    problems = []
    path = folder / templates.KUSTOMIZATION
    if image and (line := templates.render_image(image)) not in (manifest_copy.read_text(path) or ""):
        problems.append(f"--image does not change the existing {path}; write this there: {line.strip()}")
    if _uses_broker(fleet, "rabbitmq"):
        page = f"{DOCS}/scale-workers.md#mount-a-url-with-a-password"
        problems.append(f"{RABBITMQ_NEED}, in {templates.RABBITMQ_URL_FILE}; see {page}")
    return problems


def _uses_broker(fleet: Sequence[DiscoveredService], broker: str) -> bool:
    """Return whether a service's workers take their tasks from this kind of broker."""
    return any(service.backlog is not None and service.backlog.broker == broker for service in fleet)
