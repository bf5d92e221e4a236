"""Read-only discovery of the model servers that Prometheus scrapes, and their grouping into services."""

import math
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Any, NamedTuple

from trimtab._project import DOCS
from trimtab_common.endpoints import render_endpoint
from trimtab_common.errors import Rejected
from trimtab_common.policy.base import Backlog
from trimtab_common.policy.instance_labels import INSTANCE_KEY_LABELS
from trimtab_common.policy.presets import Preset, load_preset, preset_names
from trimtab_common.policy.roles import ROLE_SERIES_LABEL, Role
from trimtab_common.policy.signals import fill_placeholders
from trimtab_common.signals import Signal
from trimtab_controller.commands.init.choice_flags import Choices
from trimtab_controller.observe.kubernetes.cluster_inventory import AutoscalerInfo, ClusterInventory, PodPorts, Workload
from trimtab_controller.observe.prometheus.promql import MODEL_LABEL, matcher, matchers
from trimtab_controller.observe.prometheus.response import Labels, QueryResult
from trimtab_controller.observe.prometheus.scrape_detection import preset_histograms, use_native_histograms
from trimtab_controller.observe.prometheus.spelling import respelled_preset, spellings_of

type RunQuery = Callable[[str], QueryResult[Labels]]
GROUPING_LABELS = ("app_kubernetes_io_instance", "app_kubernetes_io_name", "app", "container")
"""Labels that distinguish services within one job if there is no `service` label, as with a PodMonitor."""
METRICS_ONLY_PORTS = frozenset({8002, 9088, 9090, 9091, 9464, 15020, 15090})
"""Ports on which Triton, KServe, Dynamo, Knative, OpenTelemetry and Istio expose metrics but serve no requests."""
_RAY = (
    "its requests come through Ray's own proxy, which chooses a replica itself. To watch it, "
    "write a policy with `preset: {}`"
)
PROXIED_PRESETS = {
    "dynamo": "its requests come through Dynamo's frontend, which chooses a worker itself",
    "ray-serve-llm": _RAY.format("ray-serve-llm"),
    "ray-serve": _RAY.format("ray-serve"),
}
"""Presets of servers that sit behind their own proxy, with the reason. If several match, the first wins."""
DISTINGUISHING_METRICS = {"fastapi": ("http_request_duration_highr_seconds_count",)}
"""Extra metrics needed to recognize a preset whose required ones are also exported by unrelated services."""
_TARGET_IDENTITY_LABELS = "cluster, job, instance, namespace, pod"
"""The labels that together identify a scrape target."""
GENERIC_PRESETS = ("opentelemetry", "opentelemetry-legacy")
"""Presets for any HTTP server, whose metrics may also be pushed. They have no port, and every other preset wins."""
ASSUMED_PORT = 8000
"""The request port of a server for which neither its preset, its labels nor Kubernetes gives one."""
DEFAULT_PUSH_SECONDS = 60.0
"""The export interval of OpenTelemetry's SDKs, assumed until a server has pushed twice."""
MISSED_PUSHES = 2
"""A server that has been silent for this many of its intervals has stopped."""
NAMESPACE_LABELS = ("k8s_namespace_name", "namespace")
"""OpenTelemetry's resource attribute comes first, because `namespace` may be that of a collector."""
_OTEL_POD_LABEL = "k8s_pod_name"
_PUSHED_LABELS = ", ".join(("cluster", "job", "exported_job", _OTEL_POD_LABEL, *INSTANCE_KEY_LABELS, *NAMESPACE_LABELS))
"""The labels of pushed series that describe the server, and not its requests."""


def namespace_of(labels: Labels) -> str:
    """Return the namespace in a series' labels; empty if they have none."""
    return next((labels[name] for name in NAMESPACE_LABELS if name in labels), "")


class ModelServer(NamedTuple):
    """One server: its matching preset, labels, scrape interval in seconds, and model names.

    Args:
        is_pushed: whether it is no scrape target itself, so that it has no `up` and `instance` may be any text.
        has_collector_labels: whether its labels identify the collector that relays its metrics.
    """

    preset: Preset
    labels: Labels
    every: float
    models: frozenset[str] = frozenset()
    is_pushed: bool = False
    has_collector_labels: bool = False

    @property
    def key(self) -> str:
        """The name of the label that identifies this server, such as `pod`."""
        names = (_OTEL_POD_LABEL, *INSTANCE_KEY_LABELS) if self.is_pushed else INSTANCE_KEY_LABELS
        return next((name for name in names if name in self.labels), "instance")

    @property
    def place(self) -> tuple[str, str]:
        """The server's namespace and instance name."""
        return namespace_of(self.labels) or "default", self.labels.get(self.key, "")

    @property
    def selector(self) -> dict[str, str]:
        """The labels that select this server's service: by Service if it has one, else by job and application."""
        if self.is_pushed:
            namespace_label = next((name for name in NAMESPACE_LABELS if name in self.labels), "namespace")
            pushed_names = ("cluster", namespace_label, "job", "exported_job")
            return {name: self.labels[name] for name in pushed_names if name in self.labels}
        names = ("namespace", "service") if "service" in self.labels else ("namespace", "job", *GROUPING_LABELS)
        return {name: self.labels[name] for name in ("cluster", *names, ROLE_SERIES_LABEL) if name in self.labels}


class DiscoveredService(NamedTuple):
    """A group of model servers that serve the same requests.

    Args:
        key: the label that identifies an instance.
        endpoint: the endpoint template by which clients reach an instance.
        p95_seconds: the last hour's p95 latency in seconds; NaN if there were no requests, None if it is not measured.
        workload: the workload that runs all instances, or the only one that is autoscaled.
        tokens: the last hour's p95 TTFT and ITL in seconds, where measured.
        scalers: the autoscalers of its workloads.
        mean_seconds: the last hour's mean latency, in the same form as `p95_seconds`.
        urls: the endpoints of its instances, as far as their labels give them.
        replicas_conflict: why another controller would undo an autoscaler of its workload, if one would.
        role: what its pods' label says, if they only prefill or decode.
        prefill: the name of the service that prefills for it.
        has_proxy: whether requests go to another port than the one that is scraped, as with llm-d's sidecar.
        replicas: its workload's replica count, or else the number of its scraped pods; None if it is unknown.
        is_port_assumed: whether nothing has shown the port in `endpoint`.
        backlog: the queues from which its pods take tasks, if they serve no requests.
        choices: what the user's flags set in its policy.
    """

    namespace: str
    name: str
    target: ModelServer
    instances: int
    key: str
    endpoint: str
    p95_seconds: float | None
    workload: Workload | None
    scalers: tuple[AutoscalerInfo, ...]
    tokens: Mapping[Signal, float] = MappingProxyType({})
    mean_seconds: float | None = None
    urls: tuple[str, ...] = ()
    replicas_conflict: str = ""
    role: Role | None = None
    prefill: str | None = None
    has_proxy: bool = False
    replicas: int | None = None
    is_port_assumed: bool = False
    backlog: Backlog | None = None
    choices: Choices = Choices()

    @property
    def policy_key(self) -> str:
        """The `namespace/name` of its policy."""
        return f"{self.namespace}/{self.name}"

    @property
    def has_metrics(self) -> bool:
        """Whether Prometheus scrapes its servers."""
        return bool(self.target.preset.queries)

    @property
    def scaler(self) -> AutoscalerInfo | None:
        """The service's autoscaler if it has exactly one, since a policy can manage only one."""
        return self.scalers[0] if len(self.scalers) == 1 else None


def find_model_servers(run_query: RunQuery) -> list[ModelServer]:
    """Find every server that exports a preset's required metrics, and assign it the most specific preset."""
    presets = [load_preset(name) for name in preset_names()]
    presets = [
        preset
        for preset in presets
        if preset.name in PROXIED_PRESETS or ("kubernetes" in preset.extends and preset.port)
    ]
    # LLM servers also export generic HTTP metrics, so try the most specific presets first.
    first = {name: place for place, name in enumerate(PROXIED_PRESETS)}
    presets.sort(
        key=lambda preset: (first.get(preset.name, len(first)), Signal.CPU in preset.queries, -len(preset.requires))
    )
    presets += map(load_preset, GENERIC_PRESETS)
    servers: list[ModelServer] = []
    places = set[tuple[str | None, ...]]()
    for preset in (variant for original in presets for variant in _variants(original.name)):
        models = {
            place: names for place, names in _targets_matching_preset(run_query, preset).items() if place not in places
        }
        places |= models.keys()
        if models:
            either = " or ".join(_recent_series_queries(preset.requires[0]))
            # The maximum age of the newest sample is the scrape interval. This works for new targets too.
            age = "time() - timestamp(up)"
            every = f"(max_over_time(({age})[5m:1s]) or {age}) and up and on ({_TARGET_IDENTITY_LABELS}) ({either})"
            found = [ModelServer(preset, series.labels, series.value) for series in run_query(every).series]
            if preset.name in GENERIC_PRESETS:
                taken = {server.place for server in servers}
                found = [one for one in _with_pushing_servers(run_query, preset, found) if one.place not in taken]
            targets = ((server, models.get(_target_identity(server.labels))) for server in found)
            servers += [server._replace(models=names) for server, names in targets if names is not None]
    return servers


def _with_pushing_servers(run_query: RunQuery, preset: Preset, scraped: Sequence[ModelServer]) -> list[ModelServer]:
    """Add the servers whose metrics are pushed or relayed by a collector, and drop the scraped collectors."""
    names = (preset.requires[0], preset.requires[0].removesuffix("_count"))
    stamps = " or ".join(f"timestamp({name})" for name in names)
    relayed = " or ".join(f'timestamp({name}{{exported_job!=""}})' for name in names)
    newest = f"max by ({_PUSHED_LABELS}) ((({stamps}) unless on ({_TARGET_IDENTITY_LABELS}) up) or {relayed})"
    past = f"({newest})[5m:5s]"
    interval = f"(max_over_time({past}) - min_over_time({past})) / changes({past})"
    # Nothing marks the series of a stopped server as stale, so they stay for five minutes.
    intervals = f"(({interval}) and {newest}) unless (time() - {newest} > {MISSED_PUSHES} * {interval})"
    # With `honor_labels`, a collector's series keep their own job and instance, but get its other target labels.
    of_collectors = f'({stamps}) and on (namespace, pod, container, endpoint, service) up{{pod!=""}}'
    collectors = {
        _target_identity(series.labels)
        for series in run_query(f"group by ({_TARGET_IDENTITY_LABELS}) ({of_collectors})").series
    }
    pushing = []
    for series in run_query(intervals).series:
        labels = series.labels
        seconds = series.value if 0.0 < series.value < math.inf else DEFAULT_PUSH_SECONDS
        is_relayed = "exported_job" in labels or _target_identity(labels) in collectors
        has_collector_labels = is_relayed and _OTEL_POD_LABEL not in labels
        pushing.append(ModelServer(preset, labels, seconds, is_pushed=True, has_collector_labels=has_collector_labels))
    identities = {_target_identity(server.labels) for server in pushing}
    return [*(server for server in scraped if _target_identity(server.labels) not in identities), *pushing]


def _variants(name: str) -> list[Preset]:
    """Return a preset in each spelling that its metrics may be stored in."""
    return [respelled_preset(name, spelling) for spelling in spellings_of(name)]


def _targets_matching_preset(run_query: RunQuery, preset: Preset) -> dict[tuple[str | None, ...], frozenset[str]]:
    """Find the targets that export all of a preset's identifying metrics; return each one's model names."""
    wanted = (*preset.requires, *DISTINGUISHING_METRICS.get(preset.name, ()))
    # By exact names, as Google's managed Prometheus refuses a matcher on them.
    query = " or ".join(
        f'label_replace(group by ({MODEL_LABEL}, {_TARGET_IDENTITY_LABELS}) ({series}), "metric", "{name}", "", "")'
        for name in wanted
        for series in _recent_series_queries(name)
    )
    metrics = defaultdict[tuple[str | None, ...], set[str]](set)
    models = defaultdict[tuple[str | None, ...], set[str]](set)
    for series in run_query(query).series:
        metrics[_target_identity(series.labels)].add(series.labels.get("metric", ""))
        models[_target_identity(series.labels)].update(filter(None, [series.labels.get(MODEL_LABEL)]))
    return {place: frozenset(models[place]) for place, names in metrics.items() if names.issuperset(wanted)}


def _recent_series_queries(name: str) -> list[str]:
    """Build PromQL for a metric's last value within five minutes, also under its native histogram name."""
    return [f"last_over_time({spelling}[5m])" for spelling in dict.fromkeys([name, name.removesuffix("_count")])]


def suggest_other_servers(run_query: RunQuery, only: Sequence[str], explained_jobs: Collection[str]) -> list[str]:
    """Return hints for when no model server was found: targets that are down, and jobs with request-like metrics."""
    where = matcher("namespace", only) if only else ""
    down = [series.labels.get("job") for series in run_query(f"group by (job) (up{{{where}}} == 0)").series]
    hints = [f"targets of job {job} are down: see Status > Targets in Prometheus" for job in down]
    required = {
        metric: name
        for name in preset_names()
        for preset in _variants(name)
        for metric in preset.requires
        if metric != "up"
    }
    others = ".*(request|infer|predict).*(duration|latency).*_count"
    http = f'__name__=~"{"|".join(required)}|{others}",namespace!~"kube-system|default|monitoring"'
    try:
        candidates = run_query(f"topk(5, count by (job, __name__) ({{{http},{where}}}))").series
    except Rejected:  # Google's managed Prometheus takes exact names only
        candidates = ()
    for series in candidates:
        if series.labels.get("job") in explained_jobs:
            continue
        name = series.labels["__name__"]
        how = f"`preset: {required[name]}`" if name in required else "`latency` and `rate` as PromQL"
        hints.append(f"job {series.labels.get('job')} has {name}: write a policy with {how}, see {DOCS}/policies.md")
    return hints


def group_into_services(
    targets: Iterable[ModelServer], cluster: ClusterInventory, run_query: RunQuery
) -> tuple[list[DiscoveredService], list[str]]:
    """Group scrape targets into services; return those, and a message for each service that was skipped."""
    groups: dict[tuple[Any, ...], list[ModelServer]] = defaultdict(list)
    for target in targets:
        # A Service may lead to several workloads; what one PodMonitor selects need not serve the same model.
        workload = None if "service" in target.selector or target.is_pushed else cluster.workloads.get(target.place)
        # A policy tells prefill pods from the others by their label, so they may share a selector.
        is_prefill = _role_of([target], cluster) is Role.PREFILL
        groups[(tuple(target.selector.items()), is_prefill), workload].append(target)
    fleet = []
    skipped = []
    taken = set[tuple[str, str]]()
    selector_counts = Counter(selector for selector, _ in groups)
    for (selector, _), group in sorted(groups.items(), key=lambda item: (-len(item[1]), str(item[0]))):
        places = {target.place for target in group}
        if why := _identity_problem(group[0]):
            job = group[0].labels.get("exported_job") or group[0].labels.get("job", "without a name")
            skipped.append(f"job {job} is left out: {why}")
            continue
        if places <= taken:  # scraped by way of two Services
            continue
        taken |= places
        parts = _group_by_model(group, cluster)
        for part in parts:
            service = _build_service(part, cluster, run_query, shared=len(parts) > 1)
            no_traffic_reason = max(cluster.no_traffic_reasons.get(target.place, "") for target in part)
            if why := no_traffic_reason or _skip_reason(service, alone=selector_counts[selector] == 1, models=parts):
                skipped.append(f"{service.namespace}/{service.name} is left out: {why}")
            else:
                fleet.append(service)
    return _disambiguate_names(fleet), [*dict.fromkeys(skipped)]


def _identity_problem(server: ModelServer) -> str | None:
    """Return why the labels of a server that pushes its metrics do not lead to it; None if they do."""
    if not server.is_pushed:
        return None
    remedy = "Have the resource attributes k8s.pod.name and k8s.namespace.name stored as labels"
    if server.has_collector_labels:
        return f"its series have the labels of the collector that relays them. {remedy}"
    if "job" not in server.labels:
        return "its series have no label `job`. Set OTEL_SERVICE_NAME"
    if server.key == "instance" and _instance_port(server) is None:
        return f"its series name neither a pod nor an address. {remedy}, or set service.instance.id to HOST:PORT"
    if server.key != "instance" and not namespace_of(server.labels):
        return f"its series name a pod, but no namespace. {remedy}"
    return None


def _instance_port(server: ModelServer) -> int | None:
    """Return the port in a server's label `instance`, if that is its own address."""
    host, _, port = server.labels.get("instance", "").rpartition(":")
    # Beside a pod's name, the `instance` of pushed series identifies a worker or a collector.
    is_own = not server.is_pushed or (bool(host) and server.key == "instance")
    return int(port) if is_own and port.isdecimal() else None


def _role_of(group: Sequence[ModelServer], cluster: ClusterInventory) -> Role | None:
    """Return the role that any of these LLM servers has, by the label of its pod or its series."""
    servers = (server for server in group if server.preset.llm)
    labels = {cluster.roles.get(server.place) or server.labels.get(ROLE_SERIES_LABEL) for server in servers}
    return next((role for role in Role if role in labels), None)


def _group_by_model(group: Sequence[ModelServer], cluster: ClusterInventory) -> list[list[ModelServer]]:
    """Partition servers by the models that they serve. A server that names no model joins its workload's group."""
    parts: list[tuple[frozenset[str], list[ModelServer]]] = []
    for target in group:
        if target.models:
            same = [part for part in parts if part[0] & target.models]
            models = target.models.union(*(names for names, _ in same))
            servers = [target, *(server for _, servers in same for server in servers)]
            parts = [*(part for part in parts if part not in same), (models, servers)]
    groups = [servers for _, servers in parts] or [[]]
    for target in group:
        if not target.models:
            own = cluster.workloads.get(target.place)
            next((s for s in groups if own in {cluster.workloads.get(t.place) for t in s}), groups[0]).append(target)
    return groups


def _skip_reason(service: DiscoveredService, *, alone: bool, models: Sequence[Sequence[ModelServer]]) -> str | None:
    """Return why no policy can be written for a service, such as an ambiguous selector; None if one can."""
    if why := PROXIED_PRESETS.get(service.target.preset.name):
        return why
    if service.scaler is not None:  # the scaled workload identifies its pods
        return None
    if len(models) > 1:
        names = ", ".join(sorted({name for part in models for target in part for name in target.models}))
        return f"the same Service leads to servers of several models ({names}). Give each model a Service of its own"
    if not alone:
        return "its series have the labels of another workload's. Add `podTargetLabels: [app]` to its PodMonitor"
    return None


def _build_service(
    group: list[ModelServer], cluster: ClusterInventory, run_query: RunQuery, *, shared: bool
) -> DiscoveredService:
    """Describe a group of servers as one service: its name, endpoint, workload, autoscalers and recent latency."""
    target = max(group, key=lambda target: target.every)
    preset = target.preset
    selector = target.selector
    namespace = target.place[0]
    scaled = sorted({workload for target in group if (workload := cluster.scaled_workload(target.place))})
    workloads: list[Workload | None] = [*scaled] or [*{cluster.workloads.get(target.place) for target in group}]
    workload = workloads[0] if len(workloads) == 1 else None
    named = {**selector, "workload": workload[1]} if workload else selector
    titles = ("workload", "service") if shared else ("service", "workload")
    placeholders = {
        "selector": matchers([selector]),
        "by": ", ".join(selector),
        "window": "1h",
        "quantile": "0.95",
        "pods": "",
    }
    response_times: dict[Signal, list[float]] = {}
    for signal in (Signal.LATENCY_QUANTILE, Signal.LATENCY, Signal.TTFT, Signal.ITL):
        response_times[signal] = _read_signal(run_query, preset, signal, placeholders)
    p95_seconds = _highest_latency(response_times.pop(Signal.LATENCY_QUANTILE))
    mean_seconds = _highest_latency(response_times.pop(Signal.LATENCY))
    if p95_seconds is not None and (mean_seconds is None or math.isnan(mean_seconds)):
        p95_seconds = math.nan  # a histogram without route labels has counted only scrapes and probes
    key, endpoint = _choose_key_and_endpoint(group, cluster)
    is_port_assumed = endpoint is None
    endpoint = endpoint or f"http://{{pod_ip}}:{ASSUMED_PORT}"
    urls = {url for server in group if (url := render_endpoint(endpoint, server.labels, None))}
    name = _slug(next(named[name] for name in (*titles, *GROUPING_LABELS, "exported_job", "job") if name in named))
    role = _role_of(group, cluster)
    if role is Role.PREFILL:
        del response_times[Signal.ITL]
        name = name if role in name else f"{name}-{role}"
    places = {server.place for server in group}
    scraped_ports = {server.labels.get("instance", "").rpartition(":")[2] for server in group}
    port = endpoint.rpartition(":")[2]
    return DiscoveredService(
        namespace=namespace,
        name=name,
        target=target,
        instances=len({(target.place, target.labels.get(key)) for target in group}),
        key=key,
        endpoint=endpoint,
        p95_seconds=p95_seconds,
        workload=workload,
        scalers=tuple(cluster.scalers[namespace, one] for one in scaled),
        tokens={
            signal: max(seconds)
            for signal, values in response_times.items()
            if (seconds := [*filter(math.isfinite, values)])
        },
        mean_seconds=mean_seconds,
        urls=tuple(sorted(urls)),
        role=role,
        has_proxy=port.isdecimal() and port not in scraped_ports,
        replicas=sum(cluster.workloads.get(place) == workload for place in places) if workload else None,
        is_port_assumed=is_port_assumed,
    )


def _read_signal(run_query: RunQuery, preset: Preset, signal: Signal, placeholders: Mapping[str, str]) -> list[float]:
    """Return the values of a preset's query, from native histograms if there are no classic ones."""
    classic = preset.queries.get(signal)
    if classic is None:
        return []
    if found := run_query(fill_placeholders(classic, **placeholders)).series:
        return [series.value for series in found]
    native = use_native_histograms(classic, preset_histograms(preset.name))
    try:
        return [series.value for series in run_query(fill_placeholders(native, **placeholders)).series]
    except Rejected:  # a store without native histograms lacks their functions
        return []


def _highest_latency(values: Sequence[float]) -> float | None:
    """Return the highest of a query's values; NaN if there were no requests, and None if it returned no series."""
    return max(filter(math.isfinite, values), default=math.nan if values else None)


def _disambiguate_names(fleet: Sequence[DiscoveredService]) -> list[DiscoveredService]:
    """Rename services that share a name within a namespace after their Prometheus job, and sort them."""
    names = Counter(service[:2] for service in fleet)
    renamed = [
        service._replace(name=_slug(service.target.labels.get("job", service.name)))
        if names[service[:2]] > 1
        else service
        for service in fleet
    ]
    return sorted(renamed, key=lambda service: service[:2])


def _slug(title: str) -> str:
    """Convert the part of a title after its last `/` to a lower-case DNS-style name."""
    return re.sub(r"[^a-z0-9.-]+", "-", title.rpartition("/")[2].lower()).strip("-.")


def _choose_key_and_endpoint(group: Sequence[ModelServer], cluster: ClusterInventory) -> tuple[str, str | None]:
    """Choose the label that identifies an instance, and its endpoint template; None if its port is unknown."""
    preset = group[0].preset
    key = group[0].key
    ports: dict[tuple[str, str], set[int]] = defaultdict(set)
    for target in group:
        port = _instance_port(target)
        if preset.metrics.startswith("/") and port is not None:  # else metrics are on a port of their own
            ports[target.place].add(port)
    # A server may also be scraped through its sidecar.
    answering = [
        own - {*METRICS_ONLY_PORTS, *cluster.pod_ports.get(place, PodPorts()).non_serving} or own
        for place, own in ports.items()
    ]
    if any(len(own) > 1 for own in answering):  # one server for each rank of a pod
        return "instance", "http://{instance}"
    scraped_ports = {port for own in answering for port in own}
    if len(scraped_ports) > 1:  # several servers on one machine
        return key, "http://{instance}"
    pod_ports = next(
        (cluster.pod_ports[target.place] for target in group if target.place in cluster.pod_ports), PodPorts()
    )
    port = _choose_serving_port(preset.port, next(iter(scraped_ports), None), pod_ports)
    return key, None if port is None else f"http://{{pod_ip}}:{port}"


def _choose_serving_port(preset_port: int | None, scraped_port: int | None, pod_ports: PodPorts) -> int | None:
    """Choose a server's request port: a Service's target port, else the preset's if declared, else the scraped one."""
    exporters = {*METRICS_ONLY_PORTS, *pod_ports.non_serving}
    targets, declared = (
        [port for port in ports if port not in exporters] for ports in (pod_ports.targets, pod_ports.declared)
    )
    if targets:
        return next(
            (port for port in (scraped_port, preset_port) if port in targets),
            preset_port if preset_port in declared else targets[0],
        )
    if preset_port in declared:
        return preset_port
    if scraped_port is not None and scraped_port not in exporters:
        return scraped_port
    return next(iter(declared), scraped_port if scraped_port in pod_ports.non_serving else preset_port)


def _target_identity(labels: Labels) -> tuple[str | None, ...]:
    """Return the values of the labels that identify a scrape target."""
    return tuple(labels.get(name) for name in _TARGET_IDENTITY_LABELS.split(", "))
