"""Reading of all policies' signals from Prometheus at one instant, with batched queries and servers in parallel."""

from __future__ import annotations

import contextlib
import math
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_controller.clients.deadline import Background, Deadline
from trimtab_controller.errors import DependencyError, unreadable
from trimtab_controller.model.problem import Problem
from trimtab_controller.model.sample import Signal
from trimtab_controller.model.state import retain_only
from trimtab_controller.observe.diagnose import cause, near_misses
from trimtab_controller.observe.pod_cgroups import explain_missing, find_unlabelled, reads_kubelet
from trimtab_controller.observe.prometheus import SYSTEM, PrometheusServer
from trimtab_controller.observe.promql import Age, Question, Want, last_seen, questions, requirements, wants_of
from trimtab_controller.observe.query_runner import Asking, Habits
from trimtab_controller.observe.scrape_detection import (
    KNOWN_SECONDS,
    UNKNOWN_SECONDS,
    Scraping,
    as_scraped,
    histograms,
    scrapings,
)
from trimtab_controller.observe.series_matching import (
    PolicyMetrics,
    found_metrics,
    has_no_up,
    has_requests,
    lacks_age,
    missing_text,
    selector_text,
)
from trimtab_controller.observe.spelling import ORIGINAL_ONLY, respell, spellings_of
from trimtab_controller.policy.presets import load_preset
from trimtab_controller.policy.schema import LoadPolicy
from trimtab_controller.policy.scrape_defaults import paced
from trimtab_controller.settings import Settings

NEAR_SECONDS = 300.0
"""How long a selector hint is reused, and the cap on the backoff between diagnoses that find nothing."""
CAUSE_SECONDS = 60.0
"""How long a diagnosis of targets or window is reused. Shorter notices a fix sooner but costs more queries."""
_UNKNOWN = (-math.inf, Scraping())


class _Diagnosis(NamedTuple):
    """A cached diagnosis of missing request metrics: when they went missing, the expiry, cause and selector hint."""

    since: float
    until: float = -math.inf
    cause: str = ""
    near: str = ""


@dataclass(slots=True)
class MetricsAnswer:
    """Each policy's raw metrics and the queries that produced them, by policy key, and the problems encountered."""

    policies: dict[str, PolicyMetrics] = field(default_factory=dict)
    wants: dict[str, tuple[Want, ...]] = field(default_factory=dict)
    problems: list[Problem] = field(default_factory=list)


class MetricsReader:
    """The reader of all policies' signals, which runs each distinct query once per server and tick.

    Servers are queried in parallel and each server's queries in sequence, so a hung server costs one timeout per tick.
    """

    def __init__(self, settings: Settings, clock: Clock = SYSTEM_CLOCK) -> None:
        self._clock = clock
        self._settings = settings
        self._servers: dict[str, _Server] = {}

    def read(self, policies: Sequence[LoadPolicy], at: float, deadline: Deadline) -> MetricsAnswer:
        """Query all policies' metrics at Unix time `at`. Server failures are returned as problems, not raised."""
        answer, by_url = MetricsAnswer(), defaultdict[str, list[LoadPolicy]](list)
        for policy in policies:
            by_url[(policy.spec.signals.prometheus or self._settings.prometheus_url).rstrip("/")].append(policy)
        self._drop_idle(by_url)
        for url, theirs in by_url.items():
            if url not in self._servers:
                client = PrometheusServer(url, self._settings, self._clock)
                self._servers[url] = _Server(client, Background(SYSTEM, self._clock))
            server = self._servers[url]
            server.call.start(partial(server.read, theirs, at, deadline))
        for url, theirs in by_url.items():
            server = self._servers[url]
            try:
                part = server.call.result(deadline)
            except Exception as error:  # noqa: BLE001 - one server's failure must not affect the others
                failed = unreadable(SYSTEM, error)
                part = unanswered(theirs, type(failed)(SYSTEM, f"{url}: {failed.message}"))
                for key, metrics in part.policies.items():
                    metrics.every = server.scraping.get(key, _UNKNOWN)[1].every
            answer.policies |= part.policies
            answer.wants |= part.wants
            answer.problems += part.problems
        return answer

    def forget(self, kept: Collection[str]) -> None:
        """Drop the cached state of every policy whose key is not in `kept`."""
        for server in self._servers.values():
            retain_only(kept, server.wants, server.fitting, server.causes, server.scraping, server.unlabelled)
            server.ageless.intersection_update(kept)

    def close(self) -> None:
        """Close the connections that are not in use."""
        self._drop_idle({}, most=0)

    def _drop_idle(self, by_url: Mapping[str, object], most: int = 8) -> None:
        """Close clients of servers that are not in `by_url`, once there are too many.

        Some spares are kept, because a tick may cover only some of the policies.
        """
        for url in [url for url in self._servers if url not in by_url]:
            if len(self._servers) > 2 * len(by_url) + most and not self._servers[url].call.busy():
                self._servers.pop(url).client.close()


@dataclass(slots=True)
class _Server:
    """The client of one Prometheus server, with caches by policy key.

    Args:
        wants: each policy's queries, valid while the policy and its scrape profile are unchanged.
        asked: the last tick's signal queries and their batched form.
        scraping: the expiry time and the scrape profile.
        fitting: by policy and preset, the signals that were absent when the preset was last verified.
        causes: the diagnosis of each policy that has no request metrics.
        ageless: the policies already warned that their samples' age is unknown.
        unlabelled: the expiry time and the instances whose kubelet exports no `container` label.
    """

    client: PrometheusServer
    call: Background[MetricsAnswer]
    habits: Habits = field(default_factory=Habits)
    wants: dict[str, tuple[LoadPolicy, Scraping, tuple[Want, ...]]] = field(default_factory=dict)
    asked: tuple[dict[str, tuple[Want, ...]], tuple[Question, ...]] = ({}, ())
    scraping: dict[str, tuple[float, Scraping]] = field(default_factory=dict)
    fitting: dict[tuple[str, str | None], frozenset[Signal]] = field(default_factory=dict)
    causes: dict[str, _Diagnosis] = field(default_factory=dict)
    ageless: set[str] = field(default_factory=set)
    unlabelled: dict[str, tuple[float, frozenset[str]]] = field(default_factory=dict)

    def read(self, policies: Sequence[LoadPolicy], at: float, deadline: Deadline) -> MetricsAnswer:
        """Query this server for the policies' signals at Unix time `at`, and diagnose any missing data."""
        tick = Asking(self.client, at, deadline, {policy.key: PolicyMetrics() for policy in policies}, self.habits)
        try:
            self.client.begin()
        except DependencyError as error:
            tick.down = error
        self._learn(tick, policies)
        wants = {policy.key: self._wants(policy) for policy in policies}
        if wants != self.asked[0]:  # batching is costly, and the queries rarely change
            self.asked = dict(wants), questions(want for theirs in wants.values() for want in theirs)
        for key, metrics in tick.metrics.items():
            metrics.every = self.scraping[key][1].every
        tick.ask(self.asked[1])
        if tick.down is None:
            self._ask_again(tick, wants)
            self._check_kubelets(tick, wants)
        return MetricsAnswer(tick.metrics, wants, tick.finish())

    def _learn(self, tick: Asking, policies: Sequence[LoadPolicy]) -> None:
        """Detect the scrape profile of each policy whose cached one is missing or expired."""
        new = [policy for policy in policies if tick.at >= self.scraping.get(policy.key, _UNKNOWN)[0]]
        for key, scraping in (scrapings(tick, new) if new else {}).items():
            before = self.scraping.get(key, _UNKNOWN)[1]
            until = tick.at + (UNKNOWN_SECONDS if scraping.every is None else KNOWN_SECONDS) * (tick.down is None)
            self.scraping[key] = (
                until,
                before._replace(
                    every=scraping.every or before.every,
                    labels=scraping.labels,
                    spellings=scraping.spellings or before.spellings,
                ),
            )

    def _wants(self, policy: LoadPolicy) -> tuple[Want, ...]:
        """Return the policy's signal queries adapted to its scrape profile, rebuilding them if either has changed."""
        key, scraping = policy.key, self.scraping[policy.key][1]
        if self.wants.get(key, ())[:2] != (policy, scraping):
            self.wants[key] = policy, scraping, as_scraped(_wants(paced(policy, scraping.every)), scraping)
        return self.wants[key][2]

    def _ask_again(self, tick: Asking, wants: dict[str, tuple[Want, ...]]) -> None:
        """Investigate gaps in the first results: diagnose missing metrics, date stale samples and verify presets."""
        for theirs in wants.values():
            self._find_cause(tick, theirs)
        old = [key for key in wants if lacks_age(tick.metrics[key]) and Age.NEWEST not in tick.metrics[key].failed]
        tick.ask(questions(last_seen(w) for key in old for w in wants[key] if w.what is Age.NEWEST))
        for key in old if tick.down is None else ():
            self._note_unknown_age(tick, wants[key])
        # What is missing from a partial answer may well be there.
        answered = [key for key in wants if tick.metrics[key].problem is None]
        gaps = {key: _absent_of_preset(wants[key], tick.metrics[key]) for key in answered}
        unsure = [key for key, gap in gaps.items() if gap and self.fitting.get(_fit(wants[key][0].policy)) != gap]
        ages = [want for key in unsure for want in wants[key] if want.what is Age.NEWEST and want.preset is not None]
        sought = {want.preset: _required_names(want.preset) for want in ages if want.preset is not None}
        for question in requirements(ages, sought):
            answer = tick.answer(question)
            for key, found in (found_metrics(question, answer) if answer is not None else {}).items():
                preset = next(want.preset for want in question.wants if want.policy.key == key) or ""
                scraping, missing = _match_storage(preset, found, self.scraping[key][1])
                if scraping != self.scraping[key][1]:
                    tick.ask(questions(self._switch(tick, wants, key, scraping)))
                self._judge_preset(tick, wants[key][0].policy, missing, gaps[key])
        tick.settle()

    def _check_kubelets(self, tick: Asking, wants: dict[str, tuple[Want, ...]]) -> None:
        """Read whole pods where the kubelet exports no `container` label, and report what is still missing."""
        due = [
            theirs[0].policy
            for key, theirs in wants.items()
            if tick.at >= self.unlabelled.get(key, (-math.inf,))[0] and _lacks_kubelet_data(theirs, tick.metrics[key])
        ]
        changed: list[Want] = []
        for key, instances in find_unlabelled(tick, due).items():
            own = instances & tick.metrics[key].names()
            self.unlabelled[key] = tick.at + KNOWN_SECONDS, own
            if own:
                changed += self._switch(tick, wants, key, self.scraping[key][1]._replace(pod_cgroups=True))
        tick.ask(questions(changed))
        for key, (_, instances) in self.unlabelled.items():
            if instances and key in wants and (why := explain_missing(wants[key], tick.metrics[key], instances)):
                tick.problems.append(Problem(SYSTEM, why, policy=key))

    def _find_cause(self, tick: Asking, wants: tuple[Want, ...]) -> None:
        """Diagnose why a policy has no request metrics, caching the result because it costs unbatched queries."""
        policy = wants[0].policy
        metrics = tick.metrics[policy.key]
        if metrics.problem is not None or metrics.failed or has_requests(wants, metrics):
            self.causes.pop(policy.key, None)
            return
        since, until, why, missed = self.causes.get(policy.key, _Diagnosis(tick.at))
        if tick.at >= until:
            with contextlib.suppress(DependencyError):
                why = cause(policy, tick.quietly, lambda: self.client.targets(tick.deadline))
                missed = near_misses(policy, tick.quietly) if not why and not metrics.names() else ""
            # Nothing found may be a scrape that failed or is yet to come, or a query without an answer.
            pause = CAUSE_SECONDS if why else NEAR_SECONDS if missed else min(tick.at - since, NEAR_SECONDS)
            self.causes[policy.key] = _Diagnosis(since, tick.at + pause, why, missed)
        metrics.cause, metrics.near = why, missed
        if why:
            tick.problems.append(
                Problem(SYSTEM, f"no request figures for {selector_text(policy)}: {why}", policy=policy.key)
            )

    def _switch(self, tick: Asking, wants: dict[str, tuple[Want, ...]], key: str, scraping: Scraping) -> list[Want]:
        """Adopt a newly detected form of storage, and return the queries that must be repeated in this tick."""
        previous = wants[key]
        self.scraping[key] = self.scraping[key][0], scraping
        wants[key] = self._wants(previous[0].policy)
        changed = [want for want, before in zip(wants[key], previous, strict=True) if want.template != before.template]
        for want in changed:
            tick.metrics[key].values.pop(want.what, None)
        return changed

    def _judge_preset(self, tick: Asking, policy: LoadPolicy, missing: tuple[str, ...], gap: frozenset[Signal]) -> None:
        """Record which of the preset's required metrics are missing, and report them as a problem if any are."""
        metrics = tick.metrics[policy.key]
        metrics.missing = missing
        if not missing:
            self.fitting[_fit(policy)] = gap
        elif not metrics.cause:
            tick.problems.append(Problem(SYSTEM, missing_text(policy, metrics), policy=policy.key))

    def _note_unknown_age(self, tick: Asking, wants: tuple[Want, ...]) -> None:
        """Flag a policy whose samples cannot be dated for lack of an `up` series, and warn about it once."""
        policy = wants[0].policy
        metrics = tick.metrics[policy.key]
        metrics.age_unknown = has_no_up(wants, metrics)
        if metrics.age_unknown and policy.key not in self.ageless:
            self.ageless.add(policy.key)
            why = f"age unknown: no `up` series for {selector_text(policy)}, so its samples count as new"
            tick.problems.append(Problem(SYSTEM, why, policy=policy.key))


def unanswered(policies: Sequence[LoadPolicy], error: DependencyError) -> MetricsAnswer:
    """Build a result in which every query of every policy has failed with the given error."""
    answer = MetricsAnswer(problems=[Problem(error.system, error.message)])
    for policy in policies:
        answer.wants[policy.key] = _wants(policy)
        answer.policies[policy.key] = PolicyMetrics()
        for want in answer.wants[policy.key]:
            answer.policies[policy.key].fail(want.what, error.message)
    return answer


def _wants(policy: LoadPolicy) -> tuple[Want, ...]:
    """Return a policy's signal queries with its preset loaded, not adapted to any scrape profile."""
    name = policy.spec.signals.preset
    return wants_of(policy, load_preset(name) if name is not None else None)


def _required_names(preset: str) -> tuple[str, ...]:
    """Return every name under which a preset's required metrics may be stored."""
    required = load_preset(preset).requires
    native = [name for name in sorted(histograms(preset)) if f"{name}_count" in required]
    return tuple(respell(name, preset, spelling) for spelling in spellings_of(preset) for name in (*required, *native))


def _match_storage(preset: str, found: Collection[str], scraping: Scraping) -> tuple[Scraping, tuple[str, ...]]:
    """Return the spelling and histogram form that the found metrics are in, and the required metrics that are missing."""
    in_use = scraping.spellings or ORIGINAL_ONLY
    native_names = {f"{name}_count": name for name in histograms(preset)}
    missing_by_spelling = {}
    for spelling in dict.fromkeys((*in_use, *spellings_of(preset))):
        missing = [name for name in load_preset(preset).requires if respell(name, preset, spelling) not in found]
        if all(name in native_names and respell(native_names[name], preset, spelling) in found for name in missing):
            spellings = scraping.spellings if spelling in in_use else (spelling,)
            return scraping._replace(native=bool(missing), spellings=spellings), ()
        missing_by_spelling[spelling] = tuple(respell(name, preset, spelling) for name in missing)
    return scraping._replace(native=False), missing_by_spelling[in_use[0]]


def _lacks_kubelet_data(wants: Sequence[Want], metrics: PolicyMetrics) -> bool:
    """Return whether any instance lacks a CPU or memory value that the kubelet should provide."""
    signals = [want.what for want in wants if reads_kubelet(want) and want.what not in metrics.failed]
    names = metrics.names() if signals else set()
    return any(not names <= metrics.values.get(signal, {}).keys() for signal in signals)


def _fit(policy: LoadPolicy) -> tuple[str, str | None]:
    """Return the cache key for preset verification: the policy key and the preset name."""
    return policy.key, policy.spec.signals.preset


def _absent_of_preset(wants: tuple[Want, ...], metrics: PolicyMetrics) -> frozenset[Signal]:
    """Return the preset's signals whose query succeeded but returned no series."""
    return frozenset(
        want.what
        for want in wants
        if isinstance(want.what, Signal)
        and want.preset is not None
        and want.what not in metrics.failed
        and not metrics.values.get(want.what)
    )
