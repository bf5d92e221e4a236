"""Membership from Kubernetes: a policy's servers are its ready pods. This module does no I/O.

A policy selects series and not pods, so its pods are found by the first of these that applies:

1. The Service that its selector names.
2. The workload that it scales, and the workloads of the pods that have been ranked.
3. The pod labels that its selector names, and again the ranked workloads.

Only the controller can see that a pod serves another model or none. So one that it has left out of the ranking for a
long time is left out here too.
"""

import re
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from functools import lru_cache

from trimtab.contract import Ranking
from trimtab_gateway.pool.address import host_and_port
from trimtab_gateway.pool.cluster import Labels, Namespace, Pod
from trimtab_gateway.pool.membership import Member

VERDICT_SECONDS = 60.0
"""The time in which the controller ranks a new server, even if it has to wait for a first scrape.

A shorter time would drop new servers, and a longer one sends requests to a pod of another model for longer.
"""
FORGET_SECONDS = 86400.0
"""How long a workload counts as the policy's after its last pod was ranked, such as while it is scaled to zero."""

type EndpointForm = tuple[str, str]
"""The text before and after the IP address in an endpoint."""


@dataclass(frozen=True, slots=True)
class PodRule:
    """What a policy's file says about its pods. The default knows nothing, so all is learned from the ranking.

    Attributes:
        is_keyed_by_address: whether its instances are pods that the ranking names by their address.
        service: the name of its Service, if it has one.
        workload: the workload that it scales, such as `Deployment/chat`, if any.
        scaled_by_others: the workloads that the namespace's other policies scale.
        series_labels: the labels of its selector that Prometheus may have copied from the pods.
        endpoint_of: returns a pod's endpoint, or None if the policy forbids it. Without it, a new pod's endpoint has
            the form of the ranked pods' endpoints.
        excluded_labels: any of these rules a pod out, such as the role of the other pool behind the same Service.
    """

    is_keyed_by_address: bool = False
    service: str | None = None
    workload: str | None = None
    scaled_by_others: Collection[str] = ()
    series_labels: Labels = field(default_factory=dict)
    endpoint_of: Callable[[Pod], str | None] | None = None
    excluded_labels: Labels = field(default_factory=dict)


class PodMembership:
    """The ready pods of one policy.

    Args:
        rule: None if the policy's servers need not be pods.
    """

    name = "Kubernetes"
    lists_draining = True

    def __init__(self, namespace: Namespace, rule: PodRule | None) -> None:
        self._namespace = namespace
        self._rule = rule
        self._learned_from: Ranking | None = None
        self._selector: Labels | None = None
        self._ranked_roles: dict[str, float] = {}  # when each was last ranked
        self._declined: set[str] = set()  # roles, and names of pods
        self._endpoint_forms: list[EndpointForm] = []
        self._listed: dict[str, Pod] = {}  # by endpoint
        self._has_matched_labels = False
        self.problem = ""

    @property
    def is_loading(self) -> bool:
        """Whether Kubernetes has yet to answer."""
        return self._namespace.is_loading

    def set_rule(self, rule: PodRule | None) -> None:
        """Apply a new version of the policy."""
        self._rule = rule
        self._learned_from = None

    def is_affected_by(self, pods: Sequence[Pod]) -> bool:
        """Return whether a change of these pods can change the members."""
        rule = self._rule
        if rule is None:
            return False
        known = set() if self._learned_from is None else {row.instance for row in self._learned_from.endpoints}
        known.update(pod.name for pod in self._listed.values())
        return any(self._is_candidate(pod, rule) or pod.name in known for pod in pods)

    def members(self, ranking: Ranking | None) -> Sequence[Member] | None:
        """Return the ready and draining pods, or None if it is not known which pods are the policy's."""
        mirror = self._namespace.pods
        rule = self._rule
        self.problem = ""
        if rule is None or mirror.items is None or not self._namespace.has_answered:
            return None
        pods = mirror.items.values()
        self._follow_service(rule)
        ranked_pods = self._learn_roles(ranking, rule, mirror.items)
        candidates = [pod for pod in pods if self._is_candidate(pod, rule)]
        if ranking is not None and ranking is not self._learned_from:
            self._learned_from = ranking
            self._learn_declined(ranking, ranked_pods, candidates, rule)
        if not self._knows_pods(rule):
            if ranking is None:
                self.problem = (
                    "without a ranking, its pods are not known; pass --policies, and select by the label `service`"
                )
            return None
        members = self._as_members([pod for pod in candidates if self._declined.isdisjoint((pod.role, pod.name))], rule)
        if ranking is None or ranking.published_at <= mirror.failed_at:
            return members
        return _with_newer_ranking(members, ranking, mirror.failed_at)

    def _follow_service(self, rule: PodRule) -> None:
        """Take the Service's current selector. Earlier verdicts were about the pods of the last one."""
        selector = (self._namespace.services.items or {}).get(rule.service or "")
        if selector != self._selector:
            self._selector = selector
            self._declined = set()

    def _learn_roles(self, ranking: Ranking | None, rule: PodRule, pods: dict[str, Pod]) -> list[Pod]:
        """Remember the roles of the ranked pods and the forms of their endpoints, and return those pods."""
        if ranking is None:
            return []
        ranked: dict[str, set[EndpointForm | None]] = {}
        for endpoint, pod in _match_rows(ranking, pods, by_address=rule.is_keyed_by_address):
            ranked.setdefault(pod.name, set()).add(_endpoint_form(endpoint, pod))
        # A row may have the previous address of a pod that has kept its name, and a new pod may lack some of its ports.
        forms_by_pod = [set(filter(None, forms)) for forms in ranked.values()]
        if most_forms := max(forms_by_pod, key=len, default=None):
            self._endpoint_forms = sorted(most_forms) if all(forms <= most_forms for forms in forms_by_pod) else []
        oldest = ranking.published_at - FORGET_SECONDS
        self._ranked_roles = {role: at for role, at in self._ranked_roles.items() if at > oldest}
        self._ranked_roles |= {pods[name].role: ranking.published_at for name in ranked}
        return [pods[name] for name in ranked]

    def _learn_declined(self, ranking: Ranking, ranked: list[Pod], candidates: list[Pod], rule: PodRule) -> None:
        """Remember the candidates that the controller has had time to rank, and has not."""
        ranked_names = {pod.name for pod in ranked}
        if not ranking.asleep and ranked_names.isdisjoint(pod.name for pod in candidates):
            return  # the ranking is empty, or about other pods, as after a switch of the Service
        settled_before = ranking.published_at - VERDICT_SECONDS
        passed_over = [
            pod
            for pod in candidates
            if pod.name not in ranked_names
            and pod.ready_at < settled_before
            and not pod.is_terminating
            and pod.workload != rule.workload
        ]
        ranked_roles = self._ranked_roles.keys() if ranking.asleep else {pod.role for pod in ranked}
        self._declined |= {pod.role for pod in passed_over}
        self._declined &= {pod.role for pod in candidates}
        self._declined -= ranked_roles
        if self._selector is None and not ranking.asleep:  # the policy may mean only some pods of a workload
            self._declined |= {pod.name for pod in passed_over}

    def _is_candidate(self, pod: Pod, rule: PodRule) -> bool:
        """Return whether a pod is the policy's, unless the controller says otherwise."""
        if rule.excluded_labels.items() & pod.labels.items():
            return False
        is_own = pod.workload == rule.workload or pod.role in self._ranked_roles
        if self._selector is not None:
            is_selected = self._selector.items() <= pod.labels.items()
            return is_selected and (is_own or rule.workload is None or pod.workload not in rule.scaled_by_others)
        if is_own:
            return True
        has_labels = rule.workload is None and _has_series_labels(pod, rule.series_labels)
        self._has_matched_labels = self._has_matched_labels or has_labels
        return has_labels

    def _knows_pods(self, rule: PodRule) -> bool:
        """Return whether the candidates are all of the policy's pods, even if there are none."""
        has_endpoints = rule.endpoint_of is not None or bool(self._endpoint_forms)
        return has_endpoints and bool(self._selector or rule.workload or self._ranked_roles or self._has_matched_labels)

    def _as_members(self, pods: list[Pod], rule: PodRule) -> list[Member]:
        """Convert pods to members. One that is terminating, or no longer selected, drains for as long as it exists.

        As with a Service, terminating pods that are ready still get requests while there are no others.
        """
        ready = [pod for pod in pods if pod.is_ready]
        serving = self._by_endpoint([pod for pod in ready if not pod.is_terminating] or ready, rule)
        terminating = self._by_endpoint([pod for pod in pods if pod.is_terminating], rule)
        existing = self._namespace.pods.items or {}
        earlier = {
            endpoint: pod
            for endpoint, pod in self._listed.items()
            if pod.name in existing and existing[pod.name].ip == pod.ip
        }
        self._listed = earlier | terminating | serving
        members = [Member(endpoint, pod.ready_at, pod.is_terminating) for endpoint, pod in serving.items()]
        return members + [Member(endpoint, is_draining=True) for endpoint in self._listed if endpoint not in serving]

    def _by_endpoint(self, pods: list[Pod], rule: PodRule) -> dict[str, Pod]:
        """Return these pods by each of their endpoints."""
        if rule.endpoint_of is not None:
            return {endpoint: pod for pod in pods if (endpoint := rule.endpoint_of(pod))}
        return {_host(pod).join(form): pod for pod in pods for form in self._endpoint_forms}


def _with_newer_ranking(members: list[Member], ranking: Ranking, failed_at: float) -> list[Member] | None:
    """Add the servers of a ranking that is newer than the copy of the pods. One that is much newer replaces them."""
    rows = () if ranking.asleep else ranking.endpoints
    if rows and ranking.published_at > failed_at + VERDICT_SECONDS:
        return None
    known = {member.endpoint for member in members}
    return members + [Member(row.endpoint) for row in rows if row.endpoint not in known]


def _match_rows(ranking: Ranking, pods: dict[str, Pod], *, by_address: bool) -> list[tuple[str, Pod]]:
    """Return the endpoints of the rows that are about one of these pods, each with its pod."""
    if not by_address:
        return [(row.endpoint, pods[row.instance]) for row in ranking.endpoints if row.instance in pods]
    matches = []
    by_ip: dict[str, list[Pod]] = {}
    for pod in pods.values():
        by_ip.setdefault(pod.ip, []).append(pod)
    for row in ranking.endpoints:
        host, _ = host_and_port(row.endpoint) or ("", 0)
        sharing = by_ip.get(host, [])
        if len(sharing) == 1:  # pods on the node's network share its address
            matches.append((row.endpoint, sharing[0]))
    return matches


def _host(pod: Pod) -> str:
    """Return a pod's IP address as it is written in a URL."""
    return f"[{pod.ip}]" if ":" in pod.ip else pod.ip


def _endpoint_form(endpoint: str, pod: Pod) -> EndpointForm | None:
    """Return the form of an endpoint, or None if its host is not the pod's IP address."""
    before, host, after = endpoint.partition(_host(pod))
    is_host = host and (not before or before.endswith("://")) and after[:1] in ("", ":", "/")
    return (before, after) if is_host else None


def _has_series_labels(pod: Pod, wanted: Labels) -> bool:
    """Return whether a pod has these labels, under the names that Prometheus gives them."""
    labels = {_series_label(name): value for name, value in pod.labels.items()} if wanted else {}
    return bool(wanted) and wanted.items() <= labels.items()


@lru_cache(maxsize=4096)
def _series_label(name: str) -> str:
    """Convert the name of a pod label, such as `app.kubernetes.io/name`, to that of a series label."""
    return re.sub(r"\W", "_", name)
