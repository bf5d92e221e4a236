"""Apply the plans of one tick.

Redis and Kubernetes are written in parallel batches, so that one that hangs does not use up the other's time. External
queues follow in a third batch. A system that is down is tried once per tick, not once per policy.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial

import redis as redis_py

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab._project import DOCS
from trimtab_common.deadline import BackgroundCall, Deadline
from trimtab_common.kubernetes.client import SYSTEM as KUBERNETES
from trimtab_common.kubernetes.client import KubeApi
from trimtab_common.policy.schema import LoadPolicy, Mode
from trimtab_common.settings import Settings
from trimtab_controller.act.bullmq import OUTPUT, OutputWriter, output_system
from trimtab_controller.act.kubernetes import ScalingWriter
from trimtab_controller.act.limit_release import LimitRelease
from trimtab_controller.act.policy_index import INDEX, PolicyIndex
from trimtab_controller.act.publish import PIPELINE_SIZE, Publisher
from trimtab_controller.act.write_batch import EVENT, HPA, PUBLISH, STATE, Task, WriteBatch, has_effect
from trimtab_controller.clients.redis import SYSTEM as REDIS
from trimtab_controller.hpa_documents.parse import INSTALLATION, OWN_MAX, policy_of
from trimtab_controller.hpa_documents.write_checks import parse_pause
from trimtab_controller.model.fence import Fence
from trimtab_controller.model.outcome import Outcome, Result
from trimtab_controller.model.plan import Plan
from trimtab_controller.model.snapshot import HpaView, Snapshot, known
from trimtab_controller.model.state import PolicyState, retain_only
from trimtab_controller.model.tick import TickReport

GRACE_SECONDS = 1.0  # for the last call of a lane to be cut and its outcome to be written down
GRACE_SHARE = 0.1  # of the time left, if that is less: a short interval has no second to spare
MIN_GRACE_SECONDS = 0.1  # for lanes that find no time left to say so


class Actor:
    """Writes plans to Redis and Kubernetes. It logs nothing, and returns outcomes instead."""

    def __init__(
        self,
        settings: Settings,
        *,
        kube: KubeApi | None,
        redis: redis_py.Redis,
        installation: str = "",
        clock: Clock = SYSTEM_CLOCK,
    ) -> None:
        self._installation = installation
        self._publisher = Publisher(redis, clock)
        self.index = PolicyIndex(redis, clock)
        self._outputs = OutputWriter(settings, redis)
        self.limits = LimitRelease(redis, self._outputs, installation, clock)
        self._scaling = ScalingWriter(kube, settings.identity, installation, clock) if kube else None
        self._last_limits: dict[str, tuple[int, int | None]] = {}
        """By policy: the last limit written to its external queue, and the default limit if known."""
        self._calls = {system: BackgroundCall[None](system, clock) for system in (REDIS, KUBERNETES, OUTPUT)}

    def act(
        self,
        planned: Sequence[Task],
        fence: Fence,
        deadline: Deadline,
        states: Sequence[tuple[LoadPolicy, PolicyState]] = (),
    ) -> tuple[Outcome, ...]:
        """Apply the plans of one tick, and return the outcomes in the order of `planned`.

        Args:
            planned: each policy with its plan. Policies in `observe` mode are skipped.
            fence: the fencing token, checked again before each write.
            states: each policy's state, to store for restarts and for read-only commands.
        """
        work: dict[str, Callable[[WriteBatch], None]] = {REDIS: partial(self._publish_all, planned, states)}
        if self._scaling is not None:  # else no plan has anything for it
            work[KUBERNETES] = partial(self._scaling.write, planned)
        batches = [WriteBatch(system, fence, deadline) for system in work]
        if any(has_effect(OUTPUT, policy, plan) for policy, plan in planned):
            work[OUTPUT] = lambda batch: self._output_all(planned, batch, batches[0])
            batches.append(WriteBatch(OUTPUT, fence, deadline))
        grace = max(MIN_GRACE_SECONDS, min(GRACE_SECONDS, GRACE_SHARE * deadline.remaining_seconds()))
        cutoff = Deadline.after(deadline.remaining_seconds() + grace, deadline.clock)
        for batch in batches:
            self._calls[batch.system].start(partial(work[batch.system], batch))
        for batch in batches:
            self._calls[batch.system].wait(cutoff)
        # A lane that is still busy may add to its outcomes later: what it has by now is what counts.
        done = {key: outcomes for batch in batches for key, outcomes in tuple(batch.outcomes.items())}
        unwritten = (*done.get(("", STATE), ()), *done.get(("", INDEX), ()))
        return (*(outcome for task in planned for outcome in _policy_outcomes(task, done)), *unwritten)

    def republish(self, planned: Sequence[Task], fence: Fence, deadline: Deadline) -> tuple[Outcome, ...]:
        """Publish these plans' rankings to Redis between two ticks, and return the outcomes."""
        if not planned:
            return ()
        batch = WriteBatch(REDIS, fence, deadline)
        self._calls[REDIS].start(partial(self._publish_all, planned, (), batch))
        self._calls[REDIS].wait(deadline)
        done = dict(batch.outcomes)
        outcomes = (outcome for task in planned for outcome in _policy_outcomes(task, done))
        return tuple(outcome for outcome in outcomes if outcome.actuator == PUBLISH)

    def give_back(self, live: HpaView, fence: Fence, deadline: Deadline, *, renamed: bool) -> tuple[Outcome, ...]:
        """Release an HPA whose policy is gone, and return the outcomes. `renamed` means that another policy takes it
        over.
        """
        batch, policy = WriteBatch(KUBERNETES, fence, deadline), policy_of(live) or ""
        if self._scaling is not None:
            batch.run(policy, HPA, partial(self._scaling.give_back, policy, live, batch, renamed=renamed))
        return tuple(batch.outcomes.get((policy, HPA), ()))

    def leave_gpu_pools(
        self, policies: Sequence[LoadPolicy], snapshot: Snapshot, fence: Fence, deadline: Deadline
    ) -> tuple[Outcome, ...]:
        """Restore maxReplicas where it is still the grant of a GPU pool that no longer limits the model."""
        batch = WriteBatch(KUBERNETES, fence, deadline)
        for policy in policies:
            live = known(snapshot.services[policy.key].hpa)
            if self._scaling and live and fence.covers(policy.key) and self._has_stale_grant(policy, live, snapshot.at):
                batch.run(policy.key, HPA, partial(self._scaling.leave_gpu_pool, policy.key, live, batch))
        return tuple(outcome for outcomes in batch.outcomes.values() for outcome in outcomes)

    def update_scale_down_holds(
        self, policies: Sequence[LoadPolicy], report: TickReport, fence: Fence, deadline: Deadline
    ) -> tuple[Outcome, ...]:
        """Disable the scale-down of fleets that a tick has left at a raised minimum, and enable that of the others."""
        batch = WriteBatch(KUBERNETES, fence, deadline)
        plans = {plan.policy: plan for plan in report.plans}
        for policy in policies:
            if self._scaling and fence.covers(policy.key):
                self._scaling.update_hold(policy, plans[policy.key], report.snapshot.services[policy.key], batch)
        return tuple(outcome for outcomes in batch.outcomes.values() for outcome in outcomes)

    def _has_stale_grant(self, policy: LoadPolicy, live: HpaView, now: float) -> bool:
        """Return whether this installation wrote a grant for a policy that has left its pool, or only observes."""
        is_limited = policy.gpu_pool is not None and policy.spec.mode is Mode.ENFORCE
        if is_limited or OWN_MAX not in live.annotations or parse_pause(live.paused, now).raising:
            return False
        is_ours = live.adopted and live.annotations.get(INSTALLATION, "") == self._installation
        return is_ours and policy_of(live) == policy.key

    def before_stop(self, policies: Sequence[LoadPolicy], fence: Fence, deadline: Deadline) -> tuple[Outcome, ...]:
        """Raise external queues to their default limit at shutdown, since their limit would never expire."""
        batches = []
        for policy in policies:
            last_limit, limit = self._last_limits.get(policy.key, (0, None))
            if limit is not None and last_limit < limit and policy.spec.mode is Mode.ENFORCE:
                batch = WriteBatch(output_system(policy), fence, deadline)
                batch.run(policy.key, OUTPUT, partial(self._outputs.write, policy, limit))
                batches.append(batch)
        return tuple(outcome for batch in batches for outcomes in batch.outcomes.values() for outcome in outcomes)

    def retain_only(self, kept: Collection[str]) -> None:
        """Drop the state of every policy whose key is not in `kept`."""
        retain_only(kept, self._last_limits)
        self._publisher.retain_only(kept)
        self._outputs.close()
        if self._scaling is not None:
            self._scaling.retain_only(kept)

    def close(self) -> None:
        """Close the connections to external queues. A write that hangs is not waited for."""
        self._outputs.close()

    def _publish_all(
        self, planned: Sequence[Task], states: Sequence[tuple[LoadPolicy, PolicyState]], batch: WriteBatch
    ) -> None:
        """Publish every plan's ranking and limit to Redis in pipelines, then write the states and the policy index."""
        wanted = [(policy.key, plan) for policy, plan in planned if has_effect(PUBLISH, policy, plan)]
        for first in range(0, len(wanted), PIPELINE_SIZE):
            part = wanted[first : first + PIPELINE_SIZE]
            batch.run("", PUBLISH, partial(self._send, part, batch.fence))  # what fails there, each policy meets alone
            for policy, plan in part:
                batch.run(policy, PUBLISH, partial(self._publish, policy, plan, batch.fence))
        if states:
            batch.run("", STATE, partial(self._remember, planned, states))
        expiries = {
            policy.key: plan.at + policy.spec.valid_for
            for policy, plan in planned
            if self._has_published_ranking(policy, batch)
        }
        if expiries or self.index.pending_removals:
            batch.run("", INDEX, partial(self.index.write, expiries))

    def _remember(self, planned: Sequence[Task], states: Sequence[tuple[LoadPolicy, PolicyState]]) -> None:
        """Store what a later process needs: the policies' states, and which limits they steer."""
        self._publisher.remember(states)
        self.limits.record((policy, plan) for policy, plan in planned if has_effect(PUBLISH, policy, plan))

    def _has_published_ranking(self, policy: LoadPolicy, batch: WriteBatch) -> bool:
        """Return whether this batch has written or renewed the ranking of a policy with `routing`."""
        is_published = any(outcome.result is Result.DONE for outcome in batch.outcomes.get((policy.key, PUBLISH), ()))
        return is_published and policy.spec.routing is not None and self._publisher.has_ranking.get(policy.key, False)

    def _send(self, wanted: Sequence[tuple[str, Plan]], fence: Fence) -> None:
        """Send the publishes of several plans to Redis in one round trip."""
        publishes = [(policy, plan.publish) for policy, plan in wanted if plan.publish is not None]
        self._publisher.send(publishes, at=wanted[0][1].at, fence=fence)

    def _publish(self, policy: str, plan: Plan, fence: Fence) -> list[Outcome]:
        """Complete one policy's publish, store its HPA fingerprint, and return the outcomes."""
        outcomes = []
        if plan.publish is not None:
            seq = self._publisher.publish(policy, plan.publish, at=plan.at, fence=fence)
            outcomes.append(Outcome(policy, PUBLISH, Result.DONE, f"seq {seq}"))
            if key := self._publisher.foreign.get(policy):
                warning = (
                    f"{key} was written by something else: check which Redis users may write it ({DOCS}/security.md)"
                )
                outcomes.append(Outcome(policy, PUBLISH, Result.REPLACED, warning))
        if plan.hpa_seen is not None:
            self._publisher.remember_hpa(policy, plan.hpa_seen)
        return outcomes

    def _output_all(self, planned: Sequence[Task], batch: WriteBatch, publishing: WriteBatch) -> None:
        """Write the limits to external queues after the publishes, skipping policies that Redis has fenced out."""
        self._calls[REDIS].wait(batch.deadline)
        for policy, plan in planned:
            if has_effect(OUTPUT, policy, plan):  # each in a lane of its own: one queue's outage is no other's
                published = publishing.outcomes.get((policy.key, PUBLISH), ())
                refused = next(((o.result, o.detail) for o in published if o.result is Result.REFUSED), None)
                alone = WriteBatch(output_system(policy), batch.fence, batch.deadline, batch.outcomes, refused)
                alone.run(policy.key, OUTPUT, partial(self._output, policy, plan))

    def _output(self, policy: LoadPolicy, plan: Plan) -> list[Outcome]:
        """Write one policy's limit to its external queue, and remember it for shutdown."""
        publish = plan.publish
        if publish is None or publish.limit is None:
            return []
        _, default = self._last_limits.get(policy.key, (0, None))
        self._last_limits[policy.key] = (
            publish.limit,
            default if publish.default_limit is None else publish.default_limit,
        )
        outcomes = self._outputs.write(policy, publish.limit)
        self.limits.confirm(policy, publish.limit)
        return outcomes


def _policy_outcomes(task: Task, done: Mapping[tuple[str, str], Sequence[Outcome]]) -> Iterator[Outcome]:
    """Yield one policy's outcomes. A planned write without an outcome is reported as unfinished."""
    policy, plan = task
    for actuator, system in ((PUBLISH, REDIS), (OUTPUT, output_system(policy)), (HPA, KUBERNETES), (EVENT, "")):
        outcomes = done.get((policy.key, actuator))
        if outcomes is not None:
            yield from outcomes
        elif has_effect(actuator, policy, plan) and system:
            yield Outcome(policy.key, actuator, Result.FAILED, "still busy; not known to be done", system)
