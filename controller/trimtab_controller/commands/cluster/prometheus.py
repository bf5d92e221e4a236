"""Chooses the Prometheus that a command reads, and forwards a port to it if it is in the cluster."""

from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from copy import copy
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from trimtab._clock import SYSTEM_CLOCK
from trimtab_common.deadline import Deadline
from trimtab_common.errors import ConfigError, DependencyError, TrimtabError
from trimtab_common.kubernetes.client import KubeApi, describe_cluster
from trimtab_common.kubernetes.port_forward import check_forward, forward_port
from trimtab_common.policy.load import load_paths
from trimtab_common.settings import Settings, Url, is_stated
from trimtab_controller.commands.cluster.connection import connect_cluster, is_listening, is_resolvable, notify
from trimtab_controller.commands.cluster.stores import find_pod, find_stores, is_service_url
from trimtab_controller.commands.init.identifying_metrics import identifying_metrics
from trimtab_controller.observe.prometheus.promql import matcher
from trimtab_controller.observe.prometheus.retry import connect_for_history

NAME_A_SERVICE = "name its Service with --prometheus-url=http://NAME.NAMESPACE.svc:PORT"
NAME_AN_ADDRESS = "give --prometheus-url an address that this machine reaches"


@contextmanager
def reach_prometheus(
    settings: Settings, flags: Mapping[str, Any], namespaces: Sequence[str] = ()
) -> Iterator[Settings]:
    """Yield the settings with a Prometheus that this machine reaches, as far as the cluster can provide one.

    Any stated address or credential turns the search off, so that no credential goes to a guessed address.

    Args:
        namespaces: those whose model servers decide between several stores; empty for all.

    Raises:
        TrimtabError: the stated Service cannot be forwarded, or several stores could be meant.
    """
    url = settings.prometheus_url
    has_stated = is_stated(flags, "prometheus_")
    needs_cluster = _needs_forward(url) if has_stated else not is_listening(url)
    if not needs_cluster:
        yield settings
        return
    with connect_cluster(settings) as kube:
        if kube is not None and has_stated:
            _check_service(kube, settings)
        chosen = url if kube is None or has_stated else _choose_store(kube, settings, namespaces)
        if kube is None or chosen is None:
            yield settings
            return
        with _forward(kube, settings, chosen) as forwarded:
            yield forwarded


def reach_prometheus_for_policies(settings: Settings, flags: Mapping[str, Any]) -> AbstractContextManager[Settings]:
    """Do as `reach_prometheus` does, but only if a policy in the policy folder reads that Prometheus."""
    policies = (loaded.policy for loaded in load_paths([Path(settings.policies)]).policies)
    readers = [policy for policy in policies if policy.spec.has_signals and not policy.spec.signals.prometheus]
    return reach_prometheus(settings, flags) if readers else nullcontext(settings)


def _needs_forward(url: Url) -> bool:
    """Return whether a URL names a Service that this machine cannot resolve. TLS would reject the forward's address."""
    parts = urlsplit(url)
    return parts.scheme == "http" and is_service_url(url) and not is_resolvable(parts.hostname or "")


def _check_service(kube: KubeApi, settings: Settings) -> None:
    """Say which cluster the stated Service is in, or raise `TrimtabError` if it cannot be forwarded."""
    url = settings.prometheus_url
    try:
        check_forward(kube, find_pod(kube, url))
    except DependencyError as error:
        raise TrimtabError(f"cannot reach {url} in {describe_cluster(settings)}: {error}; {NAME_AN_ADDRESS}") from error
    notify(f"using {url} in {describe_cluster(settings)}")


@contextmanager
def _forward(kube: KubeApi, settings: Settings, url: str) -> Iterator[Settings]:
    """Yield the settings with a Service's URL as Prometheus' address, while a port-forward leads to it."""
    forwarded = copy(Url(url))
    with forward_port(kube, partial(find_pod, kube, url)) as local_url:
        forwarded.forwarded_from = f"{local_url}{urlsplit(url).path.rstrip('/')}"
        yield replace(settings, prometheus_url=forwarded)


def _choose_store(kube: KubeApi, settings: Settings, namespaces: Sequence[str]) -> str | None:
    """Return the URL of the store with the most model servers, or say why there is none.

    Raises:
        ConfigError: there are several stores, and none that can be read has a model server.
    """
    cluster = describe_cluster(settings)
    try:
        urls = find_stores(kube)
    except DependencyError as error:
        notify(f"cannot search {cluster} for Prometheus: {error}; {NAME_A_SERVICE}")
        return None
    if not urls:
        notify(f"found no ready Prometheus in {cluster}; {NAME_A_SERVICE}, or {NAME_AN_ADDRESS}")
        return None
    query = _count_query(namespaces)
    with ThreadPoolExecutor() as executor:
        counts = executor.map(partial(_count_servers, kube, settings, query), urls)
        servers_by_url = {url: count for url, count in zip(urls, counts, strict=True) if count is not None}
    if not servers_by_url:
        return None
    best = max(servers_by_url, key=servers_by_url.__getitem__)
    if len(urls) > 1 and not servers_by_url[best]:
        choices = "".join(f"\n  --prometheus-url={url}" for url in urls)
        raise ConfigError(f"{cluster} has several stores, and none shows a model server; choose one:{choices}")
    notify(f"using {best} in {cluster}, with {_format_servers(servers_by_url.pop(best))}")
    for url, servers in servers_by_url.items():
        if servers:
            notify(f"also found {url}, with {_format_servers(servers)}; --prometheus-url chooses it")
    return best


def _count_query(namespaces: Sequence[str]) -> str:
    """Return the query for the number of model servers in these namespaces, or in all."""
    names = " ".join(namespaces).lower().replace(",", " ").split()
    scope = matcher("namespace", names) if names else ""
    servers = (f"group by (namespace, pod, instance) ({name}{{{scope}}})" for name in sorted(identifying_metrics()))
    return f"count({' or '.join(servers)})"


def _count_servers(kube: KubeApi, settings: Settings, query: str, url: str) -> int | None:
    """Return how many model servers a store has now. If it cannot be read, say why, and return None."""
    try:
        check_forward(kube, find_pod(kube, url))
        with (
            _forward(kube, settings, url) as forwarded,
            closing(connect_for_history(url, forwarded, SYSTEM_CLOCK)) as server,
        ):
            result = server.instant_query(query, SYSTEM_CLOCK.time(), Deadline.after(server.timeout_seconds))
    except DependencyError as error:
        notify(f"cannot read {url}: {error}; {NAME_AN_ADDRESS}")
        return None
    return round(sum(series.value for series in result.series))


def _format_servers(count: int) -> str:
    """Format a number of model servers."""
    return f"{count} model server{'' if count == 1 else 's'}"
