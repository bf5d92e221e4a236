"""Reporting of a finished tick to the log, metrics, health probes and journal."""

from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from structlog.typing import FilteringBoundLogger

from trimtab_controller.model.outcome import Outcome, Result
from trimtab_controller.model.plan import Plan
from trimtab_controller.model.problem import Problem
from trimtab_controller.model.sample import Invalid, Sample, any_fresh, describe_sample
from trimtab_controller.model.slo_status import slo_status
from trimtab_controller.model.snapshot import SYSTEMS, Instance, ServiceSnapshot
from trimtab_controller.model.tick import TickReport
from trimtab_controller.model.tick_record import decision_detail, decision_summary
from trimtab_controller.model.traffic import NO_GATEWAY
from trimtab_controller.report.health import Health
from trimtab_controller.report.metrics import Metrics
from trimtab_controller.report.problem_log import BugLog, ProblemLog, systems_down
from trimtab_controller.report.recent_changes import TickNews
from trimtab_controller.report.recent_ticks import PolicyHistory

JOURNAL_REPEAT_SECONDS = 300.0
"""How often an unchanged decision is journaled again. Shorter gives fresher inputs but a larger journal."""
MIN_POLICIES_TO_GROUP = 10
"""If this many policies fail for the same reason, they share one log line."""
MAX_NAMED_INSTANCES = 3
"""The number of instances that a message about missing metrics lists by name."""
SYSTEM_BY_ACTUATOR = {"publish": "Redis", "hpa": "Kubernetes", "event": "Kubernetes"}


@dataclass(slots=True)
class TickReporter:
    """The reporter of ticks, which logs and journals a decision only when it is new or due for a repeat.

    `keep` writes a record to the journal, and returns an error message or None.
    """

    log: FilteringBoundLogger
    metrics: Metrics
    health: Health
    systems: tuple[str, ...]
    keep: Callable[[float, dict[str, Any]], str | None] | None = None
    problems: ProblemLog = field(init=False)
    _bugs: BugLog = field(init=False)

    def __post_init__(self) -> None:
        """Create the problem log."""
        self.problems = ProblemLog(self.log)
        self._bugs = BugLog(self.log, "the policy is held")

    def explain(self, tick: TickReport) -> None:
        """Report a finished tick: log its decisions and problems, and update the metrics, health and journal."""
        reports = self.metrics.history.add(tick)
        gaps = [line for service, each in reports if (line := detect_silent_instances(each.tick.service, service))]
        read = frozenset(tick.snapshot.asked) - systems_down(tick.snapshot.problems)
        problems = [*tick.snapshot.problems, *gaps, *_write_problems(tick.outcomes, read)]
        warnings: dict[str, list[Problem]] = defaultdict(list)
        for problem in (*tick.snapshot.problems, *gaps):  # a failed write is already a hold
            warnings[problem.policy].append(problem)
        for service, news in reports:
            service.problems = tuple(warnings.get(news.tick.plan.policy, ()))
            self._report_decision(service, news, problems)
            self._log_weight_shifts(news)
            self._log_overload(service, news.tick.plan)
        for outcome in tick.outcomes:
            if outcome.result is Result.REPLACED:
                self.log.warning("replaced", policy=outcome.policy, message=outcome.detail)
        for bug in tick.bugs:
            self._bugs.report(bug, tick.at)
        self.problems.report(
            problems, tick.at, self.metrics.history.services.keys() - {plan.policy for plan in tick.plans}
        )
        self.metrics.history.problems.record_tick(problems, tick.snapshot)
        failed = systems_down(problems)
        systems_asked = [system for system in self.systems if system in tick.snapshot.asked]
        self.metrics.dependencies(systems_asked, failed, tick.at)
        self.metrics.acted(tick.outcomes)
        self.metrics.ticks.labels(tick.result).inc()
        self.metrics.last_tick.set(tick.at)
        self.health.tick_done(len(tick.plans), systems_asked, failed)

    def explain_republish(self, plan: Plan) -> None:
        """Report a ranking that was published between two ticks, in the log and on the dashboard."""
        if (service := self.metrics.history.services.get(plan.policy)) is not None:
            service.add_republish(plan)
        added = [change.field.removeprefix("weight ") for change in plan.changes if not change.before]
        removed = [change.field.removeprefix("weight ") for change in plan.changes if not change.after]
        self.log.info("ranking updated", policy=plan.policy, added=added, removed=removed)

    def _log_weight_shifts(self, news: TickNews) -> None:
        """Log the large changes of weights that came in steps too small for a decision's log line."""
        plan = news.tick.plan
        if news.shifts:
            sentence = Plan(plan.policy, plan.at, changes=news.shifts).sentence(applied=news.tick.applied)
            self.log.info("weights shifted", policy=plan.policy, message=sentence)

    def _log_overload(self, service: PolicyHistory, plan: Plan) -> None:
        """Log a warning when a service becomes overloaded, and a message when it recovers."""
        was = service.overloaded
        now = plan.overload
        service.overloaded = now is not None
        if now is not None and not was:
            self.log.warning(
                "overloaded",
                policy=plan.policy,
                message=str(now.reason),
                code=now.reason.code.name,
                retry_after_seconds=now.retry_after_seconds,
            )
        elif now is None and was:
            self.log.info("overload over", policy=plan.policy)

    def _report_decision(self, service: PolicyHistory, news: TickNews, problems: list[Problem]) -> None:
        """Log a policy's decision if it differs from the last one, and journal it if it is new, applied or due."""
        tick, is_news, _ = news
        plan = tick.plan
        if is_news:
            self.log.info("decision", **decision_summary(tick))
        at = tick.service.at
        has_content = bool(plan.changes or plan.holds)
        is_due = is_news or (plan.changes and tick.applied) or at - service.journaled_at >= JOURNAL_REPEAT_SECONDS
        # A trial may end without a change, or between two ticks. `explain` shows it, but it is not worth a log line.
        has_new_trial = plan.limit_trial not in {"", service.limit_trial}
        # `explain` shows the last record, whose verdict must not be outdated.
        verdict = _summarize_verdict(plan)
        has_new_verdict = service.journaled_verdict not in {"", verdict}
        if self.keep and (has_new_trial or has_new_verdict or (has_content and is_due)):
            service.journaled_verdict = verdict
            service.limit_trial = plan.limit_trial
            service.journaled_at = at
            problem = self.keep(at, {**decision_summary(tick), **decision_detail(tick)})
            self.metrics.journal.labels("lost" if problem else "kept").inc()
            if problem:
                problems.append(Problem("journal", problem))


def _summarize_verdict(plan: Plan) -> str:
    """Return a plan's SLO status. Idle counts as met, because a quiet service alternates between the two."""
    status, _ = slo_status(plan.level)
    return "kept" if status == "idle" else status


def _write_problems(outcomes: tuple[Outcome, ...], read: frozenset[str]) -> list[Problem]:
    """Convert failed writes into problems: per policy, or one for the system if all writes to it failed.

    Args:
        read: the systems that were read successfully in this tick. Kubernetes is not down if it is among them.
    """
    failed: dict[str, dict[str, str]] = defaultdict(dict)
    served = set[str]()
    for outcome in outcomes:
        system = outcome.system or SYSTEM_BY_ACTUATOR.get(outcome.actuator, outcome.actuator)
        if outcome.result is Result.FAILED:
            failed[system].setdefault(outcome.policy, outcome.detail)
        else:
            served.add(system)
    problems = []
    for system, policies in failed.items():
        if system in served or (system == "Kubernetes" and system in read):
            # A write on behalf of all policies has an empty policy key.
            same = Counter(detail for policy, detail in policies.items() if policy)
            problems += [Problem(system, d, policy=p) for p, d in policies.items() if same[d] < MIN_POLICIES_TO_GROUP]
            shared = {
                detail: policy
                for policy, detail in policies.items()
                if policy and same[detail] >= MIN_POLICIES_TO_GROUP
            }
            for detail, example in shared.items():
                problem = Problem(system, f"{same[detail]} policies, such as {example}: {detail}", partial=True)
                problems.append(problem.limited_to(policy for policy in policies if policies[policy] == detail))
        else:
            problem = Problem(system, next(iter(policies.values())))
            problems.append(problem if system in SYSTEMS else problem.limited_to(policies))  # or an external queue
    return problems


def detect_silent_instances(snapshot: ServiceSnapshot, service: PolicyHistory) -> Problem | None:
    """Return a problem that names instances which used to report metrics but have had none for two ticks, or None.

    Updates the tracking sets in `service`. One missed tick is tolerated, since a scrape may have failed.
    """
    if snapshot.metrics_problem is not None:
        return None
    serving = {i.name: i for i in snapshot.instances if i.serving}
    reporting = {name for name, instance in serving.items() if any_fresh(instance.signals)}
    silent = service.reporting - reporting
    if snapshot.instances_complete:
        silent &= serving.keys()
    still_silent = sorted(silent & service.silent_instances)
    service.reporting = reporting | silent
    service.silent_instances = silent
    if not still_silent:
        return None
    named = ", ".join(still_silent[:MAX_NAMED_INSTANCES]) + (
        f" and {len(still_silent) - MAX_NAMED_INSTANCES} more" if len(still_silent) > MAX_NAMED_INSTANCES else ""
    )
    why = _silence_reason(serving[still_silent[0]]) if still_silent[0] in serving else "no series answered"
    system = "Redis" if NO_GATEWAY in why else "Prometheus"
    return Problem(system, f"no fresh sample of {named}: {why}; nothing is lowered", policy=snapshot.policy)


def _silence_reason(instance: Instance) -> str:
    """Explain why an instance has no fresh metrics, from its first invalid sample or else its first sample."""
    samples: list[Sample] = list(instance.signals.values())
    worst = next((s for s in samples if isinstance(s, Invalid)), samples[0] if samples else None)
    return "no signal is defined" if worst is None else describe_sample(worst)
