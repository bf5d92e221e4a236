"""Each policy's roster from one tick to the next, and its servers between ticks."""

from collections.abc import Collection, Iterable, Mapping, Sequence

from trimtab_common.deadline import Deadline
from trimtab_common.kubernetes.client import KubeApi
from trimtab_common.policy.schema import LoadPolicy
from trimtab_controller.model.problem import Problem
from trimtab_controller.model.snapshot import Instance, Known, NotAsked
from trimtab_controller.model.state import retain_only
from trimtab_controller.observe.kubernetes.discovery import discover_pods, find_unlisted
from trimtab_controller.observe.kubernetes.pod_selectors import PodScope
from trimtab_controller.observe.kubernetes.reader import read_kubernetes
from trimtab_controller.observe.kubernetes.roster import (
    Evidence,
    Roster,
    update_roster,
)
from trimtab_controller.observe.kubernetes.view import KubeView

_NOTHING_LEARNED = Roster()


class Membership:
    """The rosters of all policies. Only the tick's thread changes them, and any thread may read."""

    def __init__(self) -> None:
        self.rosters: dict[str, Roster] = {}
        self._scaled: dict[str, frozenset[str]] = {}
        """The workloads that each policy scales, kept because a tick may cover only some policies."""
        self._claimed: Mapping[str, Collection[str]] = {}
        """The same by namespace."""
        self._asleep: dict[str, frozenset[str]] = {}
        """By policy, the UIDs of the pods that Kubernetes reports as ready although all their servers are asleep."""

    def learn_scale_targets(self, policies: Iterable[LoadPolicy], views: Mapping[str, KubeView]) -> None:
        """Record which workloads the policies scale: their scale targets, and the owners of the targets' pods."""
        for policy in policies:
            scaling = policy.spec.scaling
            if scaling is None:
                self._scaled.pop(policy.key, None)
                continue
            view = views[policy.key]
            owners = self._scaled.get(policy.key, frozenset())
            if view.selected and isinstance(view.pods, Known):
                owners = frozenset(pod.workload for pod in view.pods.value)
            self._scaled[policy.key] = owners | {f"{scaling.scaleTargetRef.kind}/{scaling.scaleTargetRef.name}"}
        claimed: dict[str, set[str]] = {}
        for key, workloads in self._scaled.items():
            claimed.setdefault(key.partition("/")[0], set()).update(workloads)
        self._claimed = claimed

    def scopes(self, policies: Iterable[LoadPolicy]) -> dict[str, PodScope]:
        """Return where each policy's pods were last found, by its key."""
        return {policy.key: self.rosters.get(policy.key, _NOTHING_LEARNED).scope for policy in policies}

    def unlisted(
        self, policies: Iterable[LoadPolicy], views: Mapping[str, KubeView], evidence: Mapping[str, Evidence]
    ) -> list[tuple[LoadPolicy, set[str]]]:
        """Return the policies whose views lack possible servers, each with those pods' names or addresses."""
        unlisted = []
        for policy in policies:
            previous = self.rosters.get(policy.key, _NOTHING_LEARNED)
            if identities := find_unlisted(policy, views[policy.key], evidence[policy.key], previous):
                unlisted.append((policy, identities))
        return unlisted

    def select(self, policy: LoadPolicy, view: KubeView, evidence: Evidence | None = None) -> Roster | None:
        """Return a policy's servers among the view's pods, by default with the last tick's evidence."""
        previous = self.rosters.get(policy.key, _NOTHING_LEARNED)
        claimed = self._claimed.get(policy.metadata.namespace, ())
        if not view.selected or not isinstance(view.related_pods, NotAsked):  # it also has others' pods
            claimed = set(claimed) - self._scaled.get(policy.key, set())
        return update_roster(policy, view, evidence or previous.evidence, previous, claimed)

    def remember(self, policy: str, roster: Roster, instances: Collection[Instance]) -> None:
        """Store a policy's roster, and which of its ready pods have only instances that take no requests."""
        self.rosters[policy] = roster
        awake = {instance.uid for instance in instances if instance.ready is not False}
        not_serving = {instance.uid for instance in instances} - awake
        self._asleep[policy] = frozenset(pod.uid for pod in roster.pods if pod.ready and pod.uid in not_serving)

    def with_probes(self, policy: LoadPolicy) -> LoadPolicy:
        """Return a policy with the probes that its pods had in the last tick."""
        rates = {
            probe for pod in self.rosters.get(policy.key, _NOTHING_LEARNED).pods for probe in pod.probe_rps.items()
        }
        return policy.with_probes(dict(sorted(rates))) if rates else policy

    def asleep(self, policy: str) -> frozenset[str]:
        """Return the UIDs of a policy's pods that are ready, but asleep."""
        return self._asleep.get(policy, frozenset())

    def count_ready(self, policy: LoadPolicy, view: KubeView, roster: Roster | None) -> int | None:
        """Count the pods that can serve requests; return None if it is unknown which are the policy's."""
        if roster is None or not (view.selected or roster.follows_service or roster.workloads):
            return None
        asleep = self.asleep(policy.key)
        return sum(pod.is_serving and pod.uid not in asleep for pod in roster.pods)

    def read_views(
        self, kube: KubeApi, policies: Sequence[LoadPolicy], deadline: Deadline
    ) -> tuple[dict[str, KubeView], list[Problem]]:
        """Query Kubernetes for no more than it takes to select the policies' servers."""
        views, problems = read_kubernetes(kube, policies, deadline, hpas=False, scopes=self.scopes(policies))
        unlisted = self.unlisted(policies, views, dict.fromkeys(views, Evidence()))
        discovered, further_problems = discover_pods(kube, unlisted, views, deadline)
        return views | discovered, [*problems, *further_problems]

    def read_ready(self, kube: KubeApi, policies: Sequence[LoadPolicy], deadline: Deadline) -> dict[str, int | None]:
        """Query Kubernetes for the current number of ready pods, by policy key."""
        views, _ = self.read_views(kube, policies, deadline)
        return {p.key: self.count_ready(p, views[p.key], self.select(p, views[p.key])) for p in policies}

    def retain_only(self, kept: Collection[str]) -> None:
        """Drop the cached state of every policy whose key is not in `kept`."""
        retain_only(kept, self.rosters, self._scaled, self._asleep)
