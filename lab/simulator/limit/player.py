"""Play a scene twice on the same jobs: under the controller, and with the configured limit held fixed."""

from __future__ import annotations

from math import inf
from statistics import fmean
from typing import NamedTuple

from lab.simulator.limit.controller import Controller
from lab.simulator.limit.fleet import Fleet
from lab.simulator.limit.scenes import Job, LimitScene
from trimtab_controller.model.plan import Plan

CLEAR_RATIO = 1.25
"""A scene is harmed, or ahead, if its mean latency differs from the fixed limit's by more than this factor."""


class Result(NamedTuple):
    """The mean time from enqueue to response, and the share of the jobs that met the SLO on their server."""

    mean_seconds: float
    slo_share: float


class Outcome(NamedTuple):
    """Both results of a scene, and the controller's plans."""

    scene: LimitScene
    controlled: Result
    fixed: Result
    plans: list[Plan]

    @property
    def ratio(self) -> float:
        """The mean latency, relative to that with the fixed limit."""
        return self.controlled.mean_seconds / self.fixed.mean_seconds

    @property
    def is_harmed(self) -> bool:
        """Whether jobs took clearly longer than with the fixed limit."""
        return self.ratio > CLEAR_RATIO

    @property
    def limits(self) -> list[int]:
        """The limit after each tick."""
        return [plan.publish.limit for plan in self.plans if plan.publish and plan.publish.limit is not None]

    @property
    def names_remedy(self) -> bool:
        """Whether a hold told the user about `concurrency.min`."""
        return any("concurrency.min" in str(hold.reason) for plan in self.plans for hold in plan.holds)

    def describe(self) -> str:
        """Return the outcome in one line."""
        limits = f"limit {min(self.limits)} to {max(self.limits)} for {self.scene.configured_limit}"
        shares = f"{self.controlled.slo_share:.0%} within the SLO for {self.fixed.slo_share:.0%}"
        return f"{self.ratio:.2f} times the latency, {limits}, {shares}: {self.scene}"


def play(scene: LimitScene) -> Outcome:
    """Run a scene until all of its jobs have ended."""
    jobs = scene.draw_jobs()
    policy = scene.write_policy(jobs)
    fixed = Fleet(scene, jobs)
    fixed.run_until(inf)
    controlled = Fleet(scene, jobs)
    controller = Controller(policy, controlled, scene.seed)
    controller.run()
    target = policy.spec.slo.latency
    return Outcome(scene, _measure(controlled, jobs, target), _measure(fixed, jobs, target), controller.plans)


def _measure(fleet: Fleet, jobs: list[Job], slo_seconds: float) -> Result:
    responses = [response for server in fleet.servers for response in server.responses]
    mean_seconds = fmean(response.at for response in responses) - fmean(job.at for job in jobs)
    return Result(mean_seconds, fmean(response.seconds <= slo_seconds for response in responses))
