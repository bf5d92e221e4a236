"""Which pods are a policy's servers. No I/O.

Kubernetes says which pods exist, and the policy's Service which of them may get requests. Prometheus only tells servers
from other pods, such as the workers of a multi-node replica. What it has shown is remembered, so that rollouts are
followed while it is down.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from operator import attrgetter

from trimtab_common.endpoints import SERVICE_LABEL, strip_port
from trimtab_common.kubernetes.pods import Pod
from trimtab_common.policy.instance_labels import is_keyed_by_pod
from trimtab_common.policy.roles import ROLE_LABEL
from trimtab_common.policy.schema import LoadPolicy
from trimtab_controller.model.snapshot import Known, Published, Unknown, known
from trimtab_controller.observe.kubernetes.pod_selectors import PodScope, PodSelector
from trimtab_controller.observe.kubernetes.reader import publishes
from trimtab_controller.observe.kubernetes.view import KubeView
from trimtab_controller.observe.prometheus.promql import MODEL_LABEL
from trimtab_controller.observe.prometheus.series_matching import DEFAULT_SCRAPE_INTERVAL_SECONDS, PolicyMetrics

FIRST_SCRAPE_INTERVALS = 3.0
"""How many scrape intervals a pod may be ready before its first successful scrape. Fewer would drop new servers that
Prometheus discovers late, and more would send requests to a pod that serves none for longer.
"""
_IDENTICAL_PODS = ("Deployment/", "ReplicaSet/", "DaemonSet/")
"""Workloads whose pods all have the same role. A StatefulSet or a RayCluster may consist of a leader and workers."""


@dataclass(frozen=True, slots=True)
class Evidence:
    """What Prometheus and the published ranking say of a policy's pods, by pod name or else by IP address.

    Args:
        scraped: the model name, if any, of each pod that has been scraped successfully.
        targets: the pods that Prometheus lists, whether or not it has ever reached them.
        ranked: the pods that have a weight.
        ports: the port suffixes of instances that are named by address; empty unless all pods have the same.
        new_since: a pod that became ready after this Unix time need not have been scraped yet.
    """

    has_answered: bool = False
    scraped: Mapping[str, str | None] = field(default_factory=dict)
    targets: frozenset[str] = frozenset()
    ranked: frozenset[str] = frozenset()
    ports: frozenset[str] = frozenset()
    new_since: float = 0.0


@dataclass(frozen=True, slots=True)
class Roster:
    """A policy's servers, and what has been learned about its pods. A role is what `_role` returns.

    Args:
        pods: the servers, ready or not.
        others: the names of those that are not of the scaled workload.
        excluded: the pods that might have been servers, but are not.
        is_complete: whether `pods` can be trusted even if it is empty.
        scope: the selectors that find the policy's pods.
        follows_service: whether the servers were chosen among the Service's pods.
        is_service_confirmed: whether the Service has been seen to select a pod of the policy.
        workloads: the servers' workloads, whose new pods are candidates if there is no Service to follow.
        scraped_roles: the roles of which a pod has been scraped successfully.
        unscraped_roles: the roles that were ready without being scraped, while other servers were.
        foreign_roles: the roles that serve another model.
        models: the model names of the scaled workload.
    """

    pods: tuple[Pod, ...] = ()
    others: frozenset[str] = frozenset()
    excluded: tuple[Pod, ...] = ()
    is_complete: bool = False
    evidence: Evidence = field(default_factory=Evidence)
    scope: PodScope = field(default_factory=PodScope)
    follows_service: bool = False
    is_service_confirmed: bool = False
    workloads: frozenset[str] = frozenset()
    scraped_roles: frozenset[str] = frozenset()
    unscraped_roles: frozenset[str] = frozenset()
    foreign_roles: frozenset[str] = frozenset()
    models: frozenset[str | None] = frozenset()
    ports: frozenset[str] = frozenset()

    def may_include(self, pod: Pod) -> bool:
        """Return whether a pod could become a server without any news from Prometheus."""
        if self.follows_service and self.scope.service:
            return pod.has_labels(self.scope.service)
        return pod.workload in self.workloads

    def candidate_selectors(self) -> set[PodSelector]:
        """Return selectors for all pods that `may_include` accepts."""
        if self.follows_service and self.scope.service:
            return {PodSelector.of_labels(self.scope.service)}
        return set(filter(None, (self.scope.scaled, *self.scope.workloads.values())))

    def never_scraped(self) -> list[Pod]:
        """Return the pods that have been ready for a while, and are excluded only for lack of a successful scrape."""
        unscraped = (pod for pod in self.excluded if _role(pod) in self.unscraped_roles)
        return [pod for pod in unscraped if pod.is_serving and not _is_new(pod, self.evidence)]


def pod_identity(policy: LoadPolicy, pod: Pod) -> str:
    """Return what identifies a pod in `Evidence`: its name or its IP address."""
    return pod.name if is_keyed_by_pod(policy) else pod.ip or ""


def collect_evidence(policy: LoadPolicy, metrics: PolicyMetrics, published: Published | None, at: float) -> Evidence:
    """Reduce one tick's metrics and the published ranking to what they say about pods."""
    identify = str if is_keyed_by_pod(policy) else strip_port
    names = metrics.names()
    scraped = names - metrics.never_up()
    ranked = [name for name, weight in published.weights.items() if weight > 0.0] if published else []
    read_at = at - metrics.store_lag_seconds
    return Evidence(
        has_answered=policy.spec.has_signals and metrics.problem is None,
        scraped={identify(name): metrics.labels.get(name, {}).get(MODEL_LABEL) for name in scraped},
        targets=frozenset(map(identify, names)),
        ranked=frozenset(map(identify, ranked)),
        ports=frozenset() if is_keyed_by_pod(policy) else _common_ports(scraped or ranked),
        new_since=read_at - FIRST_SCRAPE_INTERVALS * (metrics.scrape_seconds or DEFAULT_SCRAPE_INTERVAL_SECONDS),
    )


def may_span_workloads(policy: LoadPolicy) -> bool:
    """Return whether pods beside the scaled workload can be the policy's servers."""
    return publishes(policy) and SERVICE_LABEL in policy.spec.instances.selector


def update_roster(
    policy: LoadPolicy, view: KubeView, evidence: Evidence, previous: Roster, claimed: Collection[str] = ()
) -> Roster | None:
    """Choose the policy's servers among the pods that exist now; return None if those are unknown.

    Args:
        claimed: the workloads in the policy's namespace that other policies scale.
    """
    if isinstance(view.related_pods, Unknown):
        return None
    existing = known(view.related_pods if isinstance(view.related_pods, Known) else view.pods)
    if existing is None:
        return None
    own = known(view.pods) if view.selected else None
    selector = view.service_or(previous.scope.service)
    related = () if existing is own else _related_pods(policy, existing, selector, evidence, previous)
    # The two lists are read one after the other, so a new pod may be in only one of them.
    pods = {pod.name: pod for pod in (*related, *(own or ()))}
    selection = _Selection(policy, tuple(pods.values()), own, evidence, previous=previous, claimed=claimed)
    roster = selection.roster(selector)
    # A confirmed Service covers all servers. Otherwise a workload's selector is kept while the workload matters.
    relevant = () if roster.is_service_confirmed else roster.workloads | {pod.workload for pod in roster.excluded}
    workloads = {name: each for name, each in view.related_selectors.items() if name in relevant}
    scaled = PodSelector(view.workload_selector) if view.workload_selector else previous.scope.scaled
    return replace(roster, scope=PodScope(selector, scaled if policy.spec.scaling else None, workloads))


def _related_pods(
    policy: LoadPolicy, pods: Sequence[Pod], selector: Mapping[str, str] | None, evidence: Evidence, previous: Roster
) -> list[Pod]:
    """Return the pods that have any link to the policy."""
    identify = attrgetter("name" if is_keyed_by_pod(policy) else "ip")
    named = evidence.targets | evidence.ranked
    workloads = previous.workloads | {pod.workload for pod in pods if identify(pod) in named}
    return [pod for pod in pods if pod.workload in workloads or (selector and pod.has_labels(selector))]


def instance_names(policy: LoadPolicy, roster: Roster, scraped_names: Collection[str]) -> set[str]:
    """Return the names that the servers' instances have, or will have once they are scraped."""
    if is_keyed_by_pod(policy):
        return {pod.name for pod in roster.pods}
    hosts = {pod.ip for pod in roster.pods if pod.ip} - set(map(strip_port, scraped_names))
    return {f"[{host}]{port}" if ":" in host and port else f"{host}{port}" for host in hosts for port in roster.ports}


class _Selection:
    """One application of the rules to the pods that exist.

    Args:
        own: the scaled workload's pods; None without `scaling`, or if that workload cannot be read.
    """

    def __init__(
        self,
        policy: LoadPolicy,
        pods: Sequence[Pod],
        own: Sequence[Pod] | None,
        evidence: Evidence,
        *,
        previous: Roster,
        claimed: Collection[str],
    ) -> None:
        self._policy = policy
        self._pods = pods
        self._has_workload = own is not None
        self._own_names = {pod.name for pod in own or ()}
        self._own_workloads = {pod.workload for pod in own or ()}
        self._is_own_serving = any(pod.is_serving for pod in own or ())
        self._evidence = evidence
        self._previous = previous
        self._claimed = claimed
        self._was_excluded = {pod.name for pod in previous.excluded}
        identities = {pod.name: pod_identity(policy, pod) for pod in pods}
        self._scraped = {name: evidence.scraped[key] for name, key in identities.items() if key in evidence.scraped}
        self._targets = {name for name, key in identities.items() if key in evidence.targets}
        self._ranked = {name for name, key in identities.items() if key in evidence.ranked}
        own_models = frozenset(model for name, model in self._scraped.items() if name in self._own_names)
        self._models = (own_models if evidence.has_answered else None) or previous.models

    def roster(self, selector: Mapping[str, str] | None) -> Roster:
        """Return the new roster, given the pod selector of the policy's Service."""
        previous = self._previous
        selected = [pod for pod in self._pods if selector and pod.has_labels(selector)]
        is_confirmed = bool(selector) and (previous.is_service_confirmed or any(map(self._is_witness, selected)))
        follows_service = is_confirmed or (bool(selector) and self._is_service_plausible(selected))
        candidates = selected if follows_service else self._infer_candidates()
        if role := self._policy.spec.role:  # one Service or PodMonitor may select both pools
            candidates = [pod for pod in candidates if pod.labels.get(ROLE_LABEL) != role.opposite]

        foreign_roles = self._find_foreign_roles(candidates)
        eligible = [pod for pod in candidates if self._is_own(pod) or _role(pod) not in foreign_roles]
        scraped = [pod for pod in eligible if pod.name in self._scraped]
        # Missing metrics say something about a pod only while those of other servers arrive.
        has_metrics = self._evidence.has_answered and any(not pod.terminating for pod in scraped)
        scraped_roles = previous.scraped_roles | set(map(_role, scraped))
        servers = self._choose(eligible, scraped_roles, has_metrics=has_metrics, follows_service=follows_service)

        names = {pod.name for pod in servers}
        considered = {pod.name for pod in candidates} | self._own_names | self._targets
        workloads = {pod.workload for pod in servers} | self._own_workloads
        unscraped_roles = {_role(pod) for pod in eligible if pod.ready and pod.name not in names}
        if has_metrics:  # forget what no longer exists
            scraped_roles &= set(map(_role, self._pods))
        else:
            workloads |= previous.workloads
            unscraped_roles |= previous.unscraped_roles - set(map(_role, servers))
        ports = self._evidence.ports if self._evidence.scraped else previous.ports or self._evidence.ports
        is_known = self._has_workload or follows_service or bool(workloads or self._evidence.ranked)
        can_name = is_keyed_by_pod(self._policy) or (bool(ports) and not self._policy.spec.instances.allow)
        return Roster(
            pods=tuple(servers),
            others=frozenset(names - self._own_names if self._has_workload else ()),
            excluded=tuple(pod for pod in self._pods if pod.name in considered and pod.name not in names),
            is_complete=is_known and can_name,
            evidence=self._evidence,
            follows_service=follows_service,
            is_service_confirmed=is_confirmed,
            workloads=frozenset(workloads),
            scraped_roles=scraped_roles,
            unscraped_roles=frozenset(unscraped_roles),
            foreign_roles=foreign_roles,
            models=self._models,
            ports=ports,
        )

    def _choose(
        self, eligible: Sequence[Pod], scraped_roles: Collection[str], *, has_metrics: bool, follows_service: bool
    ) -> Sequence[Pod]:
        """Return the servers among the candidates that are not foreign."""
        scraped_workloads = {pod.workload for pod in eligible if _role(pod) in scraped_roles}

        def is_server(pod: Pod) -> bool:
            if self._is_own(pod) or pod.name in self._scraped:
                return True
            if has_metrics:
                return self._is_like_a_server(pod, scraped_roles, scraped_workloads, follows_service=follows_service)
            return self._was_not_ruled_out(pod, scraped_roles)

        servers = list(filter(is_server, eligible))
        if follows_service and not self._policy.spec.sleeps and all(pod.terminating for pod in servers):
            return eligible  # the Service has nothing else, so it is more likely that the scrapes are blocked
        return servers

    def _is_own(self, pod: Pod) -> bool:
        """Return whether a pod is of the scaled workload."""
        return pod.name in self._own_names

    def _is_witness(self, pod: Pod) -> bool:
        """Return whether the policy itself points to a pod, through its selector or its scale target."""
        return self._is_own(pod) or pod.name in self._targets

    def _is_service_plausible(self, selected: Sequence[Pod]) -> bool:
        """Return whether to follow a Service that selects none of the policy's known pods.

        The label `service` may come from relabelling, and a Service of that name may lead to something else.
        """
        previous = self._previous
        if previous.scope.service and previous.workloads and not previous.follows_service:
            return False  # the servers were found elsewhere before
        if any(pod.name in self._ranked for pod in selected):
            return not any(pod.name in self._scraped for pod in self._pods)
        has_other_pods = any(self._is_witness(pod) or pod.name in self._ranked for pod in self._pods)
        return not has_other_pods and not self._evidence.has_answered

    def _infer_candidates(self) -> list[Pod]:
        """Return the possible servers without a Service: the pods of every workload that is known to have some."""
        if self._has_workload and not may_span_workloads(self._policy):
            return [pod for pod in self._pods if self._is_own(pod)]
        workloads = {pod.workload for pod in self._pods if pod.name in self._scraped or pod.name in self._ranked}
        workloads |= self._previous.workloads
        return [pod for pod in self._pods if self._is_witness(pod) or pod.workload in workloads]

    def _find_foreign_roles(self, candidates: Iterable[Pod]) -> frozenset[str]:
        """Return the roles that another policy scales, or that serve another model than the scaled workload."""
        if self._policy.spec.scaling is None:
            return frozenset()
        others = [pod for pod in candidates if not self._is_own(pod)]
        can_judge = self._has_workload and self._evidence.has_answered  # a partial answer may lack the model names
        judged = [pod for pod in others if can_judge and pod.name in self._scraped]
        same_model = {_role(pod) for pod in judged if self._may_serve_own_model(pod)}
        remembered = self._previous.foreign_roles & set(map(_role, others))
        claimed = {_role(pod) for pod in others if pod.workload in self._claimed}
        return (remembered | set(map(_role, judged))) - same_model | claimed

    def _may_serve_own_model(self, pod: Pod) -> bool:
        """Return whether a scraped pod of another workload serves the scaled workload's model, as far as is known."""
        model = self._scraped[pod.name]
        if self._models:
            return model in self._models
        if model is None or pod.name in self._ranked:
            return True
        # It beats having no server, unless the workload is only asleep or the Service leads to several models.
        return not (self._is_own_serving or self._policy.spec.sleeps) and len(set(self._scraped.values())) == 1

    def _is_like_a_server(
        self, pod: Pod, scraped_roles: Collection[str], scraped_workloads: Collection[str], *, follows_service: bool
    ) -> bool:
        """Return whether a pod without metrics is a server, while other servers have metrics."""
        is_listed = follows_service or pod.name in self._targets
        is_new = _is_new(pod, self._evidence)
        if _role(pod) in scraped_roles:
            return is_listed or is_new  # otherwise the selector means only some of the workload's pods
        is_new_replica = is_new and pod.workload.startswith("StatefulSet/") and pod.workload in scraped_workloads
        return is_listed and is_new_replica and _role(pod) not in self._previous.unscraped_roles

    def _was_not_ruled_out(self, pod: Pod, scraped_roles: Collection[str]) -> bool:
        """Return whether a pod is a server while no server has metrics."""
        if self._has_workload and self._policy.spec.sleeps and _role(pod) not in scraped_roles:
            return False  # a pod that is mistaken for a server would keep the workload from waking
        was_server = _role(pod) in scraped_roles and pod.name not in self._was_excluded
        return was_server or _role(pod) not in self._previous.unscraped_roles


def _role(pod: Pod) -> str:
    """Return a name that is shared by the pods that are interchangeable with this one."""
    return pod.workload if pod.workload.startswith(_IDENTICAL_PODS) else pod.name


def _is_new(pod: Pod, evidence: Evidence) -> bool:
    """Return whether a pod is not ready yet, or became ready too recently to expect metrics of it."""
    return not pod.ready or (pod.ready_at is not None and pod.ready_at >= evidence.new_since)


def _common_ports(names: Iterable[str]) -> frozenset[str]:
    """Return the suffixes, such as `:8000`, of instance names if every host has the same ones; otherwise nothing."""
    by_host: dict[str, set[str]] = {}
    for name in names:
        host = strip_port(name)
        by_host.setdefault(host, set()).add("" if host == name else name[name.rindex(":") :])
    distinct = set(map(frozenset, by_host.values()))
    return distinct.pop() if len(distinct) == 1 else frozenset()
