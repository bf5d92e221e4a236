"""What must hold in every life cycle. The checks see only the cluster, Redis and the plan's holds."""

from collections.abc import Callable
from dataclasses import dataclass
from math import inf

from lab.clock import VirtualClock
from lab.simulations.life_cycle.clients import WINDOW_SECONDS, Clients
from lab.simulations.life_cycle.cluster import Cluster
from lab.simulations.life_cycle.controller import Controller
from lab.simulations.life_cycle.scenes import LifeCycleScene
from trimtab.contract import WANTED_SECONDS
from trimtab_common.policy.schema import Mode
from trimtab_controller.act.hpa_restore import SETTLE_SECONDS

TICK_SECONDS = 15
SYNC_SECONDS = 15
EXPLAINING_HOLDS = frozenset({"Paused", "CannotSleep", "AtZero"})
"""The reason codes that tell a user why no server starts."""
HPA_WINDOW_SECONDS = 300
"""An HPA without a `behavior` asks for its highest recommendation of this time, even if that adds replicas."""
RETRY_TICKS = 6
"""The ticks that a sleep may stay announced beyond the time that stopping the servers takes."""


@dataclass
class Situation:
    """What people and faults have done to the service.

    Attributes:
        pause: the annotation on the autoscaler.
        edit: one of `POLICY_EDITS`, which the controller may not have loaded yet.
        paused_at, edited_at: the Unix time from which the controller could know of either.
        persons_limit: what a person has set in BullMQ, if Trimtab has not steered since.
    """

    pause: str = ""
    paused_at: float = 0.0
    edit: str = ""
    edited_at: float = 0.0
    is_queue_paused: bool = False
    is_other_trigger_active: bool = False
    persons_limit: int | None = None


class Checks:
    """Judges a scene step by step.

    Args:
        report: gets the kind of each violation, and its description.
    """

    def __init__(
        self,
        scene: LifeCycleScene,
        situation: Situation,
        *,
        cluster: Cluster,
        clients: Clients,
        controller: Controller,
        clock: VirtualClock,
        report: Callable[[str, str], None],
    ) -> None:
        self._scene = scene
        self._situation = situation
        self._cluster = cluster
        self._clients = clients
        self._controller = controller
        self._clock = clock
        self._report = report
        self._true_since: dict[str, float] = {}
        self._last_had_at: dict[int, float] = {}
        """By a number of replicas: when the workload last had it."""
        self._ranked_since = inf
        self._last_ranked_seconds = 0.0
        self._was_unranked = False
        self._blind_seconds = 0.0
        self._quiet_seconds = 0.0
        # The time in which a new number reaches the replicas.
        self._lag_seconds = TICK_SECONDS + scene.scrape_seconds + max(scene.polling_seconds, SYNC_SECONDS)
        stop_seconds = (scene.cooldown_seconds if scene.trigger else 0) + 2 * self._lag_seconds
        self._longest_unranked_seconds = stop_seconds + RETRY_TICKS * TICK_SECONDS

    def check_second(self) -> None:
        """Check what must not last."""
        self._last_had_at[len(self._cluster.pods)] = self._clock.time()
        self._check_waits()
        self._check_queue()
        self._check_ranking()
        self._blind_seconds = self._measure("blind", is_true=self._is_use_unreadable)
        self._quiet_seconds = self._measure("quiet", is_true=self._is_quiet)
        self._check_sleep()

    def check_scaling(self, before: int, after: int, *, was_ranked: bool) -> None:
        """Check a change of the replicas, where Trimtab decides them."""
        is_decided_by_trimtab = self._scene.reads_trimtab or not self._scene.trigger
        if not (self._controller.is_running and self._controller.policy and is_decided_by_trimtab):
            return
        self._check_pause(before, after)
        if not after:
            self._check_stop(was_ranked=was_ranked)
        if not before and self._is_quiet and self._quiet_seconds > WANTED_SECONDS + 2 * self._lag_seconds:
            self._report("woken", "the service woke, though no request or job could have run")

    def check_number(self) -> None:
        """While a server is ranked, KEDA reads at least 1. Call this after each tick."""
        plan = self._controller.plan
        is_zero = plan is not None and plan.desired_replicas == 0
        if is_zero and self._scene.reads_trimtab and self._sleeps and self._clients.ranked_pods:
            self._report("stopped", "trimtab_desired_replicas is 0 while a server is in the ranking")

    def check_writes(self) -> None:
        """A person's limit stays until Trimtab steers it. Call this whenever the controller may have written."""
        situation = self._situation
        if self._is_limit_steered:
            situation.persons_limit = None
        if situation.persons_limit not in {None, self._clients.limit}:
            self._report("overwritten", f"a person's limit of {situation.persons_limit} became {self._clients.limit}")
        if self._scene.is_enforced:
            return
        has_own_limit = self._clients.limit != situation.persons_limit
        if has_own_limit or self._clients.ranked_pods or self._clients.is_asleep or self._cluster.has_writes:
            self._report("observe", "something was written for a policy that was never enforced")

    @property
    def _is_controller_working(self) -> bool:
        return self._controller.is_running and not self._controller.denied_keys

    @property
    def _is_enforced(self) -> bool:
        return self._controller.policy is not None and self._controller.policy.spec.mode is Mode.ENFORCE

    @property
    def _sleeps(self) -> bool:
        return self._is_enforced and self._controller.policy is not None and self._controller.policy.spec.sleeps

    @property
    def _has_demand(self) -> bool:
        """Whether a request or job waits that a server could take."""
        return self._clients.has_due_requests and not self._situation.is_queue_paused

    @property
    def _is_quiet(self) -> bool:
        """Whether nothing gives a reason to start a server."""
        situation = self._situation
        has_reason = self._has_demand or situation.is_other_trigger_active or situation.pause or situation.edit
        return self._sleeps and self._is_controller_working and not has_reason and not self._clients.count_running()

    @property
    def _is_use_unreadable(self) -> bool:
        denied_keys = self._controller.denied_keys
        return denied_keys == "all keys" or (bool(denied_keys) and self._is_queue_named)

    @property
    def _is_queue_named(self) -> bool:
        """Whether the loaded policy names the queue that the jobs are in."""
        concurrency = self._controller.policy.spec.concurrency if self._controller.policy else None
        return concurrency is not None and bool(concurrency.output) == bool(self._scene.bullmq_version)

    @property
    def _is_limit_steered(self) -> bool:
        return self._is_enforced and self._is_queue_named

    def _measure(self, name: str, *, is_true: bool) -> float:
        """Return for how many seconds a condition has been true without a break."""
        if not is_true:
            self._true_since.pop(name, None)
            return 0.0
        return self._clock.time() - self._true_since.setdefault(name, self._clock.time())

    def _check_stop(self, *, was_ranked: bool) -> None:
        """No server is stopped that may be in use. A number that an earlier policy has published is excused."""
        if not self._sleeps or self._clock.time() - self._situation.edited_at <= self._lag_seconds:
            return
        if was_ranked:
            self._report("stopped", "a server was stopped while it was in the ranking")
        if self._blind_seconds > self._lag_seconds:
            self._report("stopped", "a server was stopped while its callers or its queue could not be read")

    def _check_pause(self, before: int, after: int) -> None:
        """A pause holds, once it has reached the autoscaler. An HPA still scales a running workload."""
        if self._is_hpa_rebound(before, after):
            self._situation.paused_at = self._clock.time()  # Trimtab's number must catch up with the replicas again
        pause = self._situation.pause
        is_in_force = bool(pause) and self._clock.time() - self._situation.paused_at > self._lag_seconds
        is_decided_by_trimtab = self._scene.reads_trimtab or not (before and after)
        is_allowed = pause.endswith(("=out", "-out=true") if after < before else ("=in", "-in=true"))
        # Trimtab's own annotation acts through its number, so it does not bind another trigger.
        is_other_triggers = self._scene.second_trigger and pause.startswith("trimtab/") and (before, after) == (0, 1)
        if is_in_force and is_decided_by_trimtab and not is_allowed and not is_other_triggers:
            self._report("pause", f"the replicas went from {before} to {after} under {pause}")

    def _is_hpa_rebound(self, before: int, after: int) -> bool:
        """Return whether the HPA restores replicas that it has recently had, although Trimtab asks for no more."""
        plan = self._controller.plan
        asks_for_no_more = plan is not None and plan.desired_replicas is not None and plan.desired_replicas <= before
        was_recent = self._clock.time() - self._last_had_at.get(after, -inf) <= HPA_WINDOW_SECONDS
        return 0 < before < after and asks_for_no_more and was_recent

    def _check_waits(self) -> None:
        """A waiting request gets a server, or a hold says why not."""
        is_starved = self._has_demand and not self._is_wait_explained()
        seconds = min(self._measure("starved", is_true=is_starved), self._clock.time() - self._situation.edited_at)
        longest_seconds = SETTLE_SECONDS + 2 * self._lag_seconds + self._scene.startup_seconds
        if seconds > longest_seconds:
            self._report("starved", f"a request has waited for {longest_seconds:.0f} s, and no hold says why")

    def _is_wait_explained(self) -> bool:
        if not self._is_controller_working or self._cluster.is_down:
            return True
        if self._scene.uses_queue and self._clients.count_running():  # the queue moves, as fast as its limit allows
            return True
        plan = self._controller.plan
        if plan is None:  # without a policy there is no hold, and only Trimtab's own sleep is undone
            return not self._cluster.pods and bool(self._situation.pause or self._scene.trigger == "servers")
        is_sleep_blind = self._scene.uses_queue and self._is_enforced and not self._is_queue_named
        if is_sleep_blind and not self._cluster.pods:  # the policy asks for sleep, and names no such queue
            return True
        return any(hold.reason.code.name in EXPLAINING_HOLDS for hold in plan.holds)

    def _check_sleep(self) -> None:
        """An unused service sleeps. After a second trigger has prevented that, it may back off beyond the scene."""
        scene = self._scene
        can_sleep = not scene.trigger or (scene.reads_trimtab and scene.bounds != "one" and not scene.second_trigger)
        is_unused = self._is_quiet and bool(self._cluster.ready_pods) and self._cluster.ready_pods == self._cluster.pods
        longest_seconds = WINDOW_SECONDS + scene.idle_after_seconds + self._longest_unranked_seconds
        if self._measure("awake", is_true=can_sleep and is_unused) > longest_seconds:
            self._report("awake", f"the servers have run unused for {longest_seconds:.0f} s")

    def _check_queue(self) -> None:
        """A queue does not stay stopped beside ready servers, unless Trimtab steers it and no job waits."""
        is_unwanted = self._has_demand or not self._is_limit_steered
        is_stopped = self._clients.limit == 0 and bool(self._cluster.ready_pods) and self._is_controller_working
        seconds = self._measure("stalled", is_true=is_stopped and is_unwanted)
        longest_seconds = SETTLE_SECONDS + self._lag_seconds
        if seconds > longest_seconds:
            edit = self._situation.edit or "none"
            self._report("stalled", f"the limit has been 0 beside ready servers for {seconds:.0f} s; edit: {edit}")

    def _check_ranking(self) -> None:
        """A server leaves the ranking only for as long as it may be about to stop."""
        scene = self._scene
        is_judged = self._is_enforced and self._is_controller_working and bool(self._cluster.ready_pods)
        is_unranked = is_judged and not self._clients.ranked_pods
        is_kept = is_judged and self._situation.is_other_trigger_active
        longest_seconds = self._longest_unranked_seconds
        if self._measure("unranked", is_true=is_unranked) > longest_seconds:
            self._report("unranked", f"a ready server has been out of the ranking for {longest_seconds:.0f} s")
        if not scene.reports_triggers:
            self._check_announcements(is_kept=is_kept and not self._clients.count_running(), is_unranked=is_unranked)
        elif self._measure("kept", is_true=is_unranked and is_kept) > 2 * self._lag_seconds:
            self._report("unranked", "a server is out of the ranking, though KEDA reports that a trigger keeps it")

    def _check_announcements(self, *, is_kept: bool, is_unranked: bool) -> None:
        """While another trigger keeps an idle server, the gaps between announcements of its sleep grow."""
        now = self._clock.time()
        if not is_kept or self._clients.waiting or self._situation.pause or self._situation.edit:
            self._ranked_since = inf
            self._last_ranked_seconds = 0.0
        elif self._was_unranked and not is_unranked:
            self._ranked_since = now
        elif is_unranked and not self._was_unranked and self._ranked_since < now:
            seconds = now - self._ranked_since
            if seconds <= self._last_ranked_seconds:
                self._report("unranked", f"a sleep that cannot come is announced again after only {seconds:.0f} s")
            self._last_ranked_seconds = seconds
        self._was_unranked = is_unranked
