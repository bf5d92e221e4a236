"""Carries out the plans of one tick. Every effect fails alone; a system that is down is asked once, not once per policy.

Redis and Kubernetes are written side by side, one lane each, so that one that hangs does not use up the other's time; and
in a third, after what goes to Redis, the queues of others.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial

import redis as redis_py

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_controller.act.bullmq import OUTPUT, OutputWriter, system_of
from trimtab_controller.act.kubernetes import ScalingWriter
from trimtab_controller.act.publish import TOGETHER, Publisher
from trimtab_controller.act.write_batch import EVENT, HPA, PUBLISH, STATE, Lane, Task, asks
from trimtab_controller.clients.deadline import BackgroundCall, Deadline
from trimtab_controller.clients.kube import SYSTEM as KUBERNETES
from trimtab_controller.clients.kube import KubeApi
from trimtab_controller.clients.redis import SYSTEM as REDIS
from trimtab_controller.model.fence import Fence
from trimtab_controller.model.outcome import Outcome, Result
from trimtab_controller.model.plan import Plan
from trimtab_controller.model.snapshot import HpaView
from trimtab_controller.model.state import PolicyState, retain_only
from trimtab_controller.policy.schema import LoadPolicy, Mode
from trimtab_controller.scaler.parse import POLICY
from trimtab_controller.settings import Settings

GRACE_SECONDS = 1.0  # for the last call of a lane to be cut and its outcome to be written down
GRACE_SHARE = 0.1  # of the time left, if that is less: a short interval has no second to spare
LEAST_GRACE_SECONDS = 0.1  # for lanes that find no time left to say so


class Actor:
    """Writes to Redis and Kubernetes. Logs nothing: outcomes say what happened."""

    def __init__(
        self,
        settings: Settings,
        *,
        kube: KubeApi | None,
        redis: redis_py.Redis,
        installation: str = "",
        clock: Clock = SYSTEM_CLOCK,
    ) -> None:
        self._publisher = Publisher(redis, clock)
        self._outputs = OutputWriter(settings, redis)
        self._scaling = ScalingWriter(kube, settings.identity, installation, clock) if kube else None
        self._told: dict[str, tuple[int, int | None]] = {}
        """Policy -> the limit that a queue of others was last told, and the default limit, where one is known."""
        self._calls = {system: BackgroundCall[None](system, clock) for system in (REDIS, KUBERNETES, OUTPUT)}

    def act(
        self,
        planned: Sequence[Task],
        fence: Fence,
        deadline: Deadline,
        states: Sequence[tuple[LoadPolicy, PolicyState]] = (),
    ) -> tuple[Outcome, ...]:
        """Carry out what is planned.

        Args:
            planned: each policy with its plan; those whose mode is `observe` are left out.
            fence: the right to act, asked anew before each write.
            deadline: when this must be over.
            states: what is remembered of each policy of this tick, also of those that only observe: for restarts and commands.

        Returns:
            One outcome or more per effect, in the order of `planned`: publish, output, hpa, event. For the states one in all, if
            they could not be written.
        """
        work: dict[str, Callable[[Lane], None]] = {REDIS: partial(self._publish_all, planned, states)}
        if self._scaling is not None:  # else no plan has anything for it
            work[KUBERNETES] = partial(self._scaling.write, planned)
        lanes = [Lane(system, fence, deadline) for system in work]
        if any(asks(OUTPUT, policy, plan) for policy, plan in planned):
            work[OUTPUT] = lambda lane: self._output_all(planned, lane, lanes[0])
            lanes.append(Lane(OUTPUT, fence, deadline))
        grace = max(LEAST_GRACE_SECONDS, min(GRACE_SECONDS, GRACE_SHARE * deadline.remaining_seconds()))
        cutoff = Deadline.after(deadline.remaining_seconds() + grace, deadline.clock)
        for lane in lanes:
            self._calls[lane.system].start(partial(work[lane.system], lane))
        for lane in lanes:
            self._calls[lane.system].wait(cutoff)
        # A lane that is still busy may add to its outcomes later: what it has by now is what counts.
        done = {key: outcomes for lane in lanes for key, outcomes in tuple(lane.outcomes.items())}
        unwritten = done.get(("", STATE), ())
        return (*(outcome for task in planned for outcome in _of(task, done)), *unwritten)

    def give_back(self, live: HpaView, fence: Fence, deadline: Deadline, *, renamed: bool) -> tuple[Outcome, ...]:
        """Give back an HPA whose policy is gone; `renamed`: another policy steers it from now on. One outcome or more."""
        lane, policy = Lane(KUBERNETES, fence, deadline), live.annotations[POLICY]
        if self._scaling is not None:
            lane.run(policy, HPA, partial(self._scaling.give_back, policy, live, lane, renamed=renamed))
        return tuple(lane.outcomes.get((policy, HPA), ()))

    def before_stop(self, policies: Sequence[LoadPolicy], fence: Fence, deadline: Deadline) -> tuple[Outcome, ...]:
        """Before a clean stop: a queue that lets no limit expire is left at the default, if what it was told is lower.

        Only those that this process has told a limit. One outcome per queue that was told now, or could not be.
        """
        lanes = []
        for policy in policies:
            told, limit = self._told.get(policy.key, (0, None))
            if limit is not None and told < limit and policy.spec.mode is Mode.ENFORCE:
                lane = Lane(system_of(policy), fence, deadline)
                lane.run(policy.key, OUTPUT, partial(self._outputs.write, policy, limit))
                lanes.append(lane)
        return tuple(outcome for lane in lanes for outcomes in lane.outcomes.values() for outcome in outcomes)

    def forget(self, kept: Collection[str]) -> None:
        """Drop what is remembered of other policies."""
        retain_only(kept, self._told)
        self._publisher.forget(kept)
        self._outputs.close()
        if self._scaling is not None:
            self._scaling.forget(kept)

    def close(self) -> None:
        """Close the connections to external queues. A write that hangs is not waited for."""
        self._outputs.close()

    def _publish_all(
        self, planned: Sequence[Task], states: Sequence[tuple[LoadPolicy, PolicyState]], lane: Lane
    ) -> None:
        wanted = [(policy.key, plan) for policy, plan in planned if asks(PUBLISH, policy, plan)]
        for first in range(0, len(wanted), TOGETHER):
            part = wanted[first : first + TOGETHER]
            lane.run("", PUBLISH, partial(self._send, part, lane.fence))  # what fails there, each policy meets alone
            for policy, plan in part:
                lane.run(policy, PUBLISH, partial(self._publish, policy, plan, lane.fence))
        if states:
            lane.run("", STATE, partial(self._publisher.remember, states))

    def _send(self, wanted: Sequence[tuple[str, Plan]], fence: Fence) -> None:
        publishes = [(policy, plan.publish) for policy, plan in wanted if plan.publish is not None]
        self._publisher.send(publishes, at=wanted[0][1].at, fence=fence)

    def _publish(self, policy: str, plan: Plan, fence: Fence) -> list[Outcome]:
        outcomes = []
        if plan.publish is not None:
            seq = self._publisher.publish(policy, plan.publish, at=plan.at, fence=fence)
            outcomes.append(Outcome(policy, PUBLISH, Result.DONE, f"seq {seq}"))
            if key := self._publisher.foreign.get(policy):
                warning = (
                    f"{key} was written by something else: check which Redis users may write it (docs/security.md)"
                )
                outcomes.append(Outcome(policy, PUBLISH, Result.REPLACED, warning))
        if plan.hpa_seen is not None:
            self._publisher.remember_hpa(policy, plan.hpa_seen)
        return outcomes

    def _output_all(self, planned: Sequence[Task], lane: Lane, publishing: Lane) -> None:
        """After the publishes, so that a leader whose epoch Redis refuses writes no queue either."""
        self._calls[REDIS].wait(lane.deadline)
        for policy, plan in planned:
            if asks(OUTPUT, policy, plan):  # each in a lane of its own: one queue's outage is no other's
                published = publishing.outcomes.get((policy.key, PUBLISH), ())
                refused = next(((o.result, o.detail) for o in published if o.result is Result.REFUSED), None)
                alone = Lane(system_of(policy), lane.fence, lane.deadline, lane.outcomes, refused)
                alone.run(policy.key, OUTPUT, partial(self._output, policy, plan))

    def _output(self, policy: LoadPolicy, plan: Plan) -> list[Outcome]:
        publish = plan.publish
        if publish is None or publish.limit is None:
            return []
        _, default = self._told.get(policy.key, (0, None))
        self._told[policy.key] = publish.limit, default if publish.default_limit is None else publish.default_limit
        return self._outputs.write(policy, publish.limit)


def _of(task: Task, done: Mapping[tuple[str, str], Sequence[Outcome]]) -> Iterator[Outcome]:
    """The outcomes of one policy; an effect that was asked for and has none is one that did not end in time."""
    policy, plan = task
    for actuator, system in ((PUBLISH, REDIS), (OUTPUT, system_of(policy)), (HPA, KUBERNETES), (EVENT, "")):
        outcomes = done.get((policy.key, actuator))
        if outcomes is not None:
            yield from outcomes
        elif asks(actuator, policy, plan) and system:
            yield Outcome(policy.key, actuator, Result.FAILED, "still busy; not known to be done", system)
