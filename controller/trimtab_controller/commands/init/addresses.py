"""Choose the addresses of Prometheus and Redis that the installed controller uses."""

from collections.abc import Collection, Sequence
from contextlib import closing, suppress
from functools import partial
from urllib.parse import urlsplit

from trimtab._clock import SYSTEM_CLOCK
from trimtab._project import DOCS
from trimtab_common.deadline import Deadline
from trimtab_common.errors import ConfigError, TrimtabError
from trimtab_common.kubernetes.port_forward import check_forward, forward_port
from trimtab_common.settings import Settings, Url
from trimtab_controller.commands.cluster.connection import connect_cluster
from trimtab_controller.commands.cluster.stores import find_pod
from trimtab_controller.commands.init import templates
from trimtab_controller.commands.init.discovery import DiscoveredService
from trimtab_controller.observe.kubernetes.cluster_inventory import ClusterInventory, ServicePort
from trimtab_controller.observe.prometheus.client import PrometheusServer
from trimtab_controller.observe.prometheus.promql import matchers

LOCAL_HOSTS = ("localhost", "127.0.0.1", "::1")
OWN_REDIS = "trimtab-redis"
OPERATORS_SERVICE = "prometheus-operated"
"""The headless Service that the Prometheus operator adds beside a chart's own, for the same pods."""


def choose_prometheus(
    settings: Settings, cluster: ClusterInventory, fleet: Sequence[DiscoveredService], problems: list[str]
) -> str:
    """Return the in-cluster URL of the Prometheus that was read. One on localhost is told by the series that it has.

    Raises:
        ConfigError: several Services could be behind the URL on localhost, or all of them lack its series.
    """
    url = settings.prometheus_url
    ports = cluster.prometheus()
    if not _is_local(url):
        return url
    if not ports:
        return _keep_local_url("Prometheus", url, problems)
    answers = {port: _has_series(settings, port, fleet) for port in ports}
    confirmed = [port for port in ports if answers[port]]
    candidates = _without_twins(confirmed or [port for port in ports if answers[port] is None])
    if not candidates:
        raise ConfigError(
            f"{url} has the servers' metrics, but {_list_services(ports)} does not. "
            "Pass its address in the cluster, as in --prometheus-url=http://NAME.NAMESPACE.svc:PORT"
        )
    if len(candidates) > 1:
        flags = [f"--prometheus-url={_service_url(url, port, '.svc')}" for port in candidates]
        raise ConfigError(_ask(f"cannot tell which Prometheus {url} leads to", flags))
    return _service_url(url, candidates[0])


def choose_redis(
    settings: Settings, cluster: ClusterInventory, namespaces: Collection[str], problems: list[str], *, is_broker: bool
) -> str | None:
    """Return the in-cluster URL of the user's Redis, or None if the installation is to run its own.

    Args:
        namespaces: those of the services. A Redis elsewhere may belong to another application.
        is_broker: whether it must hold the workers' tasks, which a new Redis would not.

    Raises:
        ConfigError: no address was given, and there are several.
    """
    url = settings.redis_url
    if (urlsplit(url).hostname or "").partition(".")[0] == OWN_REDIS:
        return None
    if not _is_local(url):
        return url
    ports = [port for port in cluster.redis() if port.namespace in namespaces and port.service != OWN_REDIS]
    if len(ports) > 1:
        flags = [f"--redis-url={_service_url(url, port)}" for port in ports]
        own = [] if is_broker else [f"--redis-url=redis://{OWN_REDIS}:6379/0  (installs a new one)"]
        raise ConfigError(_ask("cannot tell which Redis to use", [*flags, *own]))
    if ports:
        return _service_url(url, ports[0])
    return _keep_local_url("Redis", url, problems) if is_broker else None


def warn_of_credentials(settings: Settings) -> list[str]:
    """Say that the controller needs the credentials with which Prometheus was read, since `init` writes none."""
    files = (settings.prometheus_token_file, settings.prometheus_password_file, settings.prometheus_cert_file)
    if not (any(files) or settings.prometheus_ca_file or Url(settings.prometheus_url).secrets):
        return []
    return [f"Prometheus' credentials and certificates are not installed; mount them from a Secret: {DOCS}/signals.md"]


def _is_local(url: Url) -> bool:
    return urlsplit(url).hostname in LOCAL_HOSTS


def _keep_local_url(system: str, url: Url, problems: list[str]) -> str:
    """Return a URL that will not work in a pod, and add a warning to `problems`."""
    problems.append(f"no Service of {system} was found: in {templates.KUSTOMIZATION}, write its URL in place of {url}")
    return url


def _has_series(settings: Settings, port: ServicePort, fleet: Sequence[DiscoveredService]) -> bool | None:
    """Return whether a Service's store has the first service's series; None if it cannot be asked."""
    target = next(service.target for service in fleet if service.has_metrics)
    metric = target.preset.requires[0]
    names = dict.fromkeys((metric, metric.removesuffix("_count")))  # a native histogram has no suffix
    query = " or ".join(f"count({name}{{{matchers([target.selector])}}})" for name in names)
    url = _service_url(settings.prometheus_url, port, ".svc")
    with suppress(TrimtabError), connect_cluster(settings) as kube:
        if kube is None:
            return None
        check_forward(kube, find_pod(kube, url))
        with (
            forward_port(kube, partial(find_pod, kube, url)) as local_url,
            # Default settings, so that no credential goes to a guessed address.
            closing(PrometheusServer(f"{local_url}{urlsplit(url).path}", Settings())) as server,
        ):
            deadline = Deadline.after(server.timeout_seconds)
            return bool(server.instant_query(query, SYSTEM_CLOCK.time(), deadline).series)
    return None


def _without_twins(ports: Sequence[ServicePort]) -> list[ServicePort]:
    """Leave out the operator's Service wherever a chart's Service leads to the same Prometheus."""
    of_charts = {(port.namespace, port.port) for port in ports if port.service != OPERATORS_SERVICE}
    return [port for port in ports if port.service != OPERATORS_SERVICE or (port.namespace, port.port) not in of_charts]


def _service_url(url: Url, port: ServicePort, suffix: str = "") -> str:
    """Return the URL with a Service as its host."""
    return urlsplit(url)._replace(netloc=f"{port.service}.{port.namespace}{suffix}:{port.port}").geturl()


def _list_services(ports: Sequence[ServicePort]) -> str:
    return " or ".join(f"{port.namespace}/{port.service}" for port in ports)


def _ask(question: str, flags: Sequence[str]) -> str:
    return "\n  ".join([f"{question}, so nothing was written. Pass one of:", *flags])
