"""Republish a ranking between ticks, as soon as one of its pods turns ready, unready or terminates.

Only the pods are read again. Metrics are the last tick's, and the limit and the replica bounds wait for the next.
"""

import threading
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from math import inf

from structlog.typing import FilteringBoundLogger

from trimtab._clock import Clock
from trimtab_common.deadline import Deadline
from trimtab_common.kubernetes.client import KubeApi
from trimtab_common.policy.schema import LoadPolicy
from trimtab_controller.decide.decide import rerank
from trimtab_controller.loop import Loop
from trimtab_controller.model.outcome import Result
from trimtab_controller.model.plan import Plan, Publish
from trimtab_controller.model.problem import Problem
from trimtab_controller.model.snapshot import ServiceSnapshot
from trimtab_controller.model.state import retain_only
from trimtab_controller.model.tick import TickReport
from trimtab_controller.observe.kubernetes.pod_selectors import PodSelector
from trimtab_controller.observe.kubernetes.pod_watch import PodWatch, find_outdated
from trimtab_controller.report.problem_log import BugLog, ProblemLog

SUBJECT = "ranking, between ticks"
MIN_GAP_SECONDS = 0.5
"""The pause after a run, in which further changes are collected. Shorter is quicker, but lists pods more often."""
STEP_SECONDS = 1.5
"""The deadline for reading, and again for writing. A tick that falls due meanwhile has to wait."""


@dataclass(frozen=True, slots=True)
class _Ranked:
    """A policy, with the snapshot from which its ranking was last computed and what was published then."""

    policy: LoadPolicy
    service: ServiceSnapshot
    publish: Publish


class Republisher:
    """Keeps the rankings that this replica publishes in step with the pods. It runs in the ticks' thread.

    Args:
        between_ticks: runs a function in that thread, as soon as it is free.
        run_now: triggers an immediate tick of these policies.
    """

    def __init__(
        self,
        kube: KubeApi,
        loop: Loop,
        *,
        between_ticks: Callable[[Callable[[], None]], None],
        run_now: Callable[[Collection[str]], None],
        log: FilteringBoundLogger,
        clock: Clock,
    ) -> None:
        self.watch = PodWatch(kube, self._request_run, log, clock)
        self._loop = loop
        self._between_ticks = between_ticks
        self._run_now = run_now
        self._problems = ProblemLog(log)
        self._bugs = BugLog(log, "the ranking waits for the next tick")
        self._clock = clock
        self._ranked: dict[str, _Ranked] = {}
        self._is_requested = threading.Lock()
        self._finished_at = -inf

    def update(self, policies: Sequence[LoadPolicy], report: TickReport) -> None:
        """Take over the rankings of a finished tick, and watch their pods."""
        by_key = {policy.key: policy for policy in policies}
        rosters = self._loop.observer.membership.rosters
        for tick in report.parts():
            policy = by_key[tick.plan.policy]
            publish = tick.plan.publish
            if tick.applied and publish is not None and policy.spec.routing is not None and policy.key in rosters:
                self._ranked[policy.key] = _Ranked(policy, tick.service, publish)
            else:
                self._ranked.pop(policy.key, None)
        self._follow_pods()

    def retain_only(self, kept: Collection[str]) -> None:
        """Drop the state of every policy whose key is not in `kept`."""
        retain_only(kept, self._ranked)
        self._follow_pods()

    def _follow_pods(self) -> None:
        """Watch the pods that can enter or leave a ranking, and no others."""
        rosters = self._loop.observer.membership.rosters
        selectors: dict[str, set[PodSelector]] = {}
        for key in self._ranked.keys() & rosters.keys():
            namespace = self._ranked[key].policy.metadata.namespace
            selectors.setdefault(namespace, set()).update(rosters[key].candidate_selectors())
        self.watch.follow(selectors)

    def _request_run(self) -> None:
        """Schedule a run, unless one is waiting to start. Any thread may call this."""
        if self._is_requested.acquire(blocking=False):
            pause = max(0.0, self._finished_at + MIN_GAP_SECONDS - self._clock.monotonic())
            self._clock.call_later(pause, lambda: self._between_ticks(self._run))

    def _run(self) -> None:
        """Republish the rankings whose pods have changed. After a failure, the next tick does it."""
        self._finished_at = self._clock.monotonic()
        self._is_requested.release()
        try:
            if outdated := [*self._outdated()]:
                problems = [Problem(SUBJECT, text) for text in self._republish(outdated)]
                self._problems.report(problems, self._clock.time())
        except Exception as bug:  # noqa: BLE001 - ticks must go on
            self._bugs.report(bug, self._clock.monotonic())
        self._finished_at = self._clock.monotonic()

    def _outdated(self) -> Iterator[_Ranked]:
        """Yield the rankings that the changed pods contradict. A sleeping service is woken by a tick instead."""
        rosters = self._loop.observer.membership.rosters
        for namespace, changed in self.watch.take().items():
            awake = {
                key: rosters[key]
                for key, ranked in self._ranked.items()
                if ranked.policy.metadata.namespace == namespace and not ranked.publish.asleep
            }
            yield from (self._ranked[key] for key in sorted(find_outdated(awake, changed)))

    def _republish(self, outdated: Sequence[_Ranked]) -> list[str]:
        """Read the pods of these policies, publish the rankings that change, and return what went wrong."""
        loop = self._loop
        fence = loop.leader.fence()
        if loop.actor is None or fence is None or fence.epoch != loop.epoch:
            return []
        earlier = [(ranked.policy, ranked.service) for ranked in outdated if fence.covers(ranked.policy.key)]
        services, problems = loop.observer.refresh(earlier, self._clock.time(), self._step_deadline())
        planned = [
            (self._ranked[key].policy, plan)
            for key, service in services.items()
            if (plan := self._plan(self._ranked[key], service)) is not None
        ]
        outcomes = loop.actor.republish(planned, fence, self._step_deadline())
        loop.reporter.metrics.acted(outcomes)
        done = {outcome.policy for outcome in outcomes if outcome.result is Result.DONE}
        for policy, plan in planned:
            if policy.key in done:
                loop.reporter.explain_republish(plan)
        return [*map(str, problems), *(outcome.detail for outcome in outcomes if outcome.result is Result.FAILED)]

    def _plan(self, ranked: _Ranked, service: ServiceSnapshot) -> Plan | None:
        """Rank a policy's current servers, and return the plan unless the same ones serve as before."""
        policy = ranked.policy
        if _serving(service) == _serving(ranked.service):
            return None
        plan, self._loop.states[policy.key] = rerank(policy, service, self._loop.states[policy.key], ranked.publish)
        self._ranked[policy.key] = replace(ranked, service=service)
        if bool(service.ready_pods) != bool(ranked.service.ready_pods) and ranked.publish.limit is not None:
            self._run_now({policy.key})  # the limit is 0 exactly while no server is ready
        return plan

    def _step_deadline(self) -> Deadline:
        """Return the deadline of a read or a write that starts now."""
        return Deadline.after(STEP_SECONDS, self._clock)


def _serving(service: ServiceSnapshot) -> set[tuple[str, str | None]]:
    """Return the name and the pod's UID of each instance that takes requests."""
    return {(instance.name, instance.uid) for instance in service.instances if instance.serving}
