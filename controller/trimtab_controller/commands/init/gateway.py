"""Describe the gateway for the services that `trimtab init` found: where it listens, and how to address each one."""

import shlex
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from trimtab_common.manifests import manifests_folder
from trimtab_common.policy.roles import Role
from trimtab_common.settings import flag_name
from trimtab_controller.commands.init.discovery import DiscoveredService
from trimtab_controller.commands.table import table

LOCAL_URL = "http://localhost:10000"
"""Where Envoy listens with the shipped configuration."""
FIRST_EXTRA_PORT = 10001
"""With several services, each `trimtab serve` gets a port of its own, from this one on."""
SERVICE_HEADER = "x-trimtab-service"


@dataclass(frozen=True, slots=True)
class Route:
    """The ways in which a request can select one service."""

    service: str
    models: tuple[str, ...] | None
    """The model names in its metrics, which may be incomplete; None if it is not an LLM server."""
    header: str
    path_prefix: str | None
    """None if a service in another namespace has the same name."""


def in_cluster_url(namespace: str) -> str:
    """Return the URL of the gateway that is installed in a namespace."""
    return f"http://trimtab-gateway.{namespace}"


def namespace_flags(namespaces: Iterable[str]) -> list[str]:
    """Return the `trimtab gateway` flags that serve all policies of these namespaces."""
    return [f"--namespace={namespace}" for namespace in sorted(set(namespaces))]


def list_routes(fleet: Sequence[DiscoveredService]) -> list[Route]:
    """Return the route of each service. A name that several namespaces use is qualified with its namespace."""
    name_counts = Counter(service.name for service in fleet)
    routes = []
    for service in fleet:
        if service.role is Role.PREFILL or service.backlog is not None:
            continue
        policy = f"{service.namespace}/{service.name}"
        is_unique = name_counts[service.name] == 1
        route = Route(
            service=policy,
            models=tuple(sorted(service.target.models)) if service.target.preset.llm else None,
            header=f"{SERVICE_HEADER}: {service.name if is_unique else policy}",
            path_prefix=f"/services/{service.name}" if is_unique else None,
        )
        routes.append(route)
    return routes


def format_routes(routes: Sequence[Route], url: str | None) -> str:
    """Format the routes as a sentence and a table. `url` is None if the gateway's address is unknown."""
    if url is None:
        opening = "No gateway was set up. If you have one for these namespaces, it serves each service"
    else:
        opening = f"Once the gateway runs at {url}, it serves each service"
    rows = [[route.service, _format_models(route.models), route.header, route.path_prefix] for route in routes]
    return (
        f"{opening} whose policy is in `mode: enforce`. A request selects one by:\n"
        f"{table(['SERVICE', 'MODEL', 'OR HEADER', 'OR PATH PREFIX'], rows)}"
    )


def _format_models(models: tuple[str, ...] | None) -> str | None:
    """Format a route's model names as a table cell."""
    if models is None:
        return None
    return ", ".join(models) or "see /v1/models"


def format_local_steps(fleet: Sequence[DiscoveredService], given: Mapping[str, Any]) -> str:
    """Format the two ways to start a gateway without Kubernetes: for fixed URLs, or for the policies."""
    lines = []
    if serve := _serve_commands(fleet):
        lines += ["To put a load balancer in front of these servers, which needs no policy, Prometheus or Redis:"]
        lines += [f"  {command}" for command in serve]
    lines += ["To start a gateway that follows the policies, once `trimtab run` is running:"]
    lines += [f"  {command}" for command in _gateway_commands(fleet, given)]
    return "\n".join(lines)


def _serve_commands(fleet: Sequence[DiscoveredService]) -> list[str]:
    """Return a `trimtab serve` command for each service whose URLs are known."""
    services = [service for service in fleet if service.urls and service.role is not Role.PREFILL]
    if len(services) == 1:
        return [shlex.join(["trimtab", "serve", *_server_arguments(services[0], fleet)])]
    commands = []
    for port, service in enumerate(services, FIRST_EXTRA_PORT):
        command = shlex.join(["trimtab", "serve", *_server_arguments(service, fleet), f"--listen=127.0.0.1:{port}"])
        commands.append(f"{command}  # {service.namespace}/{service.name}")
    return commands


def _server_arguments(service: DiscoveredService, fleet: Sequence[DiscoveredService]) -> list[str]:
    """Return the arguments of `trimtab serve` that name a service's servers, and those that prefill for it."""
    pools = (other for other in fleet if (other.namespace, other.name) == (service.namespace, service.prefill))
    prefill = [f"--prefill={url}" for pool in pools for url in pool.urls]
    return [*prefill, *(f"--decode={url}" if prefill else url for url in service.urls)]


def _gateway_commands(fleet: Sequence[DiscoveredService], given: Mapping[str, Any]) -> list[str]:
    """Return the commands that start the picker and Envoy, with the Redis settings among the `given` flags."""
    redis_flags = [
        f"{flag_name(name)}={value}" for name, value in given.items() if name.startswith("redis_") and value is not None
    ]
    picker = ["trimtab", "gateway", *namespace_flags(service.namespace for service in fleet), *redis_flags]
    envoy = ["envoy", "--disable-hot-restart", "-c", str(manifests_folder() / "components/gateway/envoy.yaml")]
    return [f"{shlex.join(command)} &" for command in (picker, envoy)]
