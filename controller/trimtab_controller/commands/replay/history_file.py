"""Loading of service histories for `trimtab replay`, from Prometheus or from a file written by `--save`."""

import json
import sys
from array import array
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import astuple, dataclass
from math import inf, isnan, nan
from pathlib import Path
from typing import Any

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_common.deadline import Deadline
from trimtab_common.errors import ConfigError, DependencyError, NotFound
from trimtab_common.kubernetes.client import KubeApi
from trimtab_common.policy.load import LoadedPolicy, deserialize_policies, serialize_policies
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.scaler_kinds import KINDS
from trimtab_common.settings import Settings
from trimtab_common.terminal import print_safe
from trimtab_controller.commands.replay.progress import RetryNotice, show_progress
from trimtab_controller.commands.replay.workers import BacktestInput
from trimtab_controller.hpa_documents.triggers import CPU
from trimtab_controller.model.metric_history import MINUTE, Column, MetricHistory
from trimtab_controller.model.snapshot import HpaSpec, HpaView, ResourceTarget, known
from trimtab_controller.observe.history.gaps import Gap, describe_gaps
from trimtab_controller.observe.history.range_queries import build_history_queries, explain_short_history, read_history
from trimtab_controller.observe.kubernetes.reader import read_kubernetes
from trimtab_controller.observe.prometheus.promql import matchers
from trimtab_controller.observe.prometheus.retry import Retrier, connect_for_history
from trimtab_controller.replay.hpa_metrics import triggers_of

DAY_SECONDS = 86400
TIMEOUT_SECONDS = 30.0
UNSTATED_WINDOW_MINUTES = 4
"""The rate window assumed for the chunks of earlier releases: that of one scrape a minute, the longest usual one."""


@dataclass(frozen=True, slots=True)
class SavedChunk:
    """A saved chunk of history.

    Args:
        mark: the fingerprint of the queries that produced it.
        definition: the policy's settings that give the columns their meaning; None if the file has no such policy.
        gaps: the periods that could not be read. A chunk with any is read again by the next `--save`.
        window_minutes: the window of its rates.
    """

    mark: str
    past: MetricHistory
    definition: str | None
    gaps: tuple[Gap, ...]
    window_minutes: int

    def is_complete(self, since: int, until: int) -> bool:
        """Return whether the chunk has no gaps, and covers the whole period."""
        return not self.gaps and self.past.begins <= since and self.past.ends >= until

    def measures_the_same(self, mark: str, definition: str | None) -> bool:
        """Return whether the chunk can be merged with history from these queries or these policy settings.

        Queries also change with the release and the scrape configuration, which must not cost the saved days that
        Prometheus no longer has.
        """
        return self.mark == mark or (definition is not None and self.definition == definition)


class HistoryFile:
    """A cache of histories in a JSON Lines file, with one line per policy and day.

    Args:
        path: the file; None disables caching.
        must_exist: open an existing file read-only.
    """

    def __init__(self, path: Path | None, *, must_exist: bool = False) -> None:
        self.policies: dict[str, LoadedPolicy] = {}
        self.scalers: dict[str, HpaView] = {}
        self.problems: list[str] = []
        self._kept: dict[str, list[SavedChunk]] = {}
        self._path = None if must_exist else path
        if path is None:
            return
        try:
            if must_exist or path.exists():
                self._load(path)
            if not must_exist:
                with path.open("a", encoding="utf-8") as file:
                    file.write("\n" if path.stat().st_size else "")  # an interrupted call may have left half a line
        except (OSError, UnicodeDecodeError) as error:
            raise ConfigError(f"{path}: {getattr(error, 'strerror', None) or 'not a Trimtab history file'}") from error

    def find(self, policy: str, mark: str, since: int, until: int) -> MetricHistory | None:
        """Return the saved history for a period, if one complete chunk with this query fingerprint covers it."""
        for kept in reversed(self._kept.get(policy, ())):
            if kept.mark == mark and kept.is_complete(since, until):
                return kept.past.between(since, until)
        return None

    def pieces(self, policy: str, mark: str) -> list[MetricHistory]:
        """Return a policy's saved chunks that can be merged with history from these queries, oldest first."""
        definition = self._definition(policy)
        return [chunk.past for chunk in self._kept.get(policy, ()) if chunk.measures_the_same(mark, definition)]

    def left_out(self, past: MetricHistory, since: int) -> list[str]:
        """Return a warning if a day or more of saved history is unusable because other queries produced it."""
        kept = (chunk.past.trimmed() for chunk in self._kept.get(past.policy, ()))
        first = max(min((chunk.begins for chunk in kept if chunk.minutes), default=inf), since)
        days = (past.trimmed().begins - first) / DAY_SECONDS
        other = "were read with other `signals`, other `instances` or another `slo.quantile`"
        return [f"the first {days:.1f} days in the file {other}: they are left out"] if days >= 1.0 else []

    def recalled(self, policies: Iterable[LoadPolicy], since: float, until: float) -> Iterator[BacktestInput]:
        """Yield each policy's saved history for a period, from the chunks that measure the same as the newest."""
        for policy in policies:
            kept = self._kept.get(policy.key, [])
            usable = [chunk for chunk in kept if chunk.measures_the_same(kept[-1].mark, kept[-1].definition)]
            past = merge_histories(policy.key, [chunk.past for chunk in usable])
            gaps = [
                gap
                for chunk in usable
                for gap in chunk.gaps
                if gap.last >= since and gap.first <= until and not _is_filled(gap, past, usable)
            ]
            window_minutes = usable[-1].window_minutes if usable else 1
            scaler = self.scalers.get(policy.key)
            yield BacktestInput(policy, past.between(since, until), scaler, describe_gaps(gaps), window_minutes)

    def add_policy(self, item: LoadedPolicy) -> None:
        """Append a policy to the file unless it is already saved unchanged, so that the file is self-contained."""
        if serialize_policies([item]) != serialize_policies(
            [self.policies[item.policy.key]] if item.policy.key in self.policies else []
        ):
            self._write({"policy": serialize_policies([item])})
            self.policies[item.policy.key] = item

    def add_scaler(self, policy: str, autoscaler: HpaView) -> None:
        """Append the settings of a policy's autoscaler that the simulation needs to the file."""
        spec: dict[str, Any] = {"kind": autoscaler.spec.target_kind, "name": autoscaler.spec.target_name}
        spec |= {"min": autoscaler.spec.min_replicas, "max": autoscaler.spec.max_replicas}
        spec |= {"targets": {target.name: target.percent for target in autoscaler.spec.targets}}
        details = {
            "name": autoscaler.name,
            "is": autoscaler.scaler.kind,
            "metrics": [*autoscaler.metrics],
            "behavior": autoscaler.behavior,
            "least": autoscaler.idle_min_replicas,
        }
        self._write({"scaler_of": policy, "spec": spec, "created": autoscaler.created, **details})

    def add(self, mark: str, past: MetricHistory, gaps: Sequence[Gap] = (), *, window_minutes: int = 1) -> None:
        """Append a chunk of history, with its query fingerprint and any gaps, to the file."""
        columns = {c.value: [None if isnan(v) else v for v in values] for c, values in past.columns.items()}
        line = {"of": past.policy, "mark": mark, "begins": past.begins, "window": window_minutes, "columns": columns}
        self._write(line | {"gaps": [astuple(gap) for gap in gaps]} if gaps else line)

    def _definition(self, policy: str) -> str | None:
        """Return the settings that determine what is measured, from the policy's latest version in the file."""
        if policy not in self.policies:
            return None
        spec = self.policies[policy].policy.spec
        signals = (spec.signals.preset, sorted(spec.signals.custom().items()), sorted(spec.signals.disabled()))
        return repr((sorted(spec.instances.selector.items()), spec.instances.key, signals, spec.slo.quantile))

    def _write(self, line: dict[str, Any]) -> None:
        """Append one JSON line to the file, unless caching is disabled or read-only."""
        if self._path is not None:
            with self._path.open("a", encoding="utf-8") as file:
                file.write(f"{json.dumps(line, separators=(',', ':'))}\n")

    def _load(self, path: Path) -> None:
        """Load every line of a history file, noting invalid lines; raise `ConfigError` if all are invalid."""
        valid_lines = 0
        with path.open(encoding="utf-8") as file:
            for number, text in enumerate(file, 1):
                if not text.strip():
                    continue
                try:
                    self._load_line(json.loads(text))
                    valid_lines += 1
                except ValueError, KeyError, TypeError, AttributeError:
                    self.problems.append(f"{path}:{number}: invalid history line, skipped")
        if not valid_lines and self.problems:
            raise ConfigError(f"{path}: not a Trimtab history file")

    def _load_line(self, line: dict[str, Any]) -> None:
        """Load one parsed line of a history file: a policy, an autoscaler or a chunk of history."""
        if "policy" in line:
            for item in deserialize_policies(line["policy"]):
                self.policies[item.policy.key] = item
            return
        if "scaler_of" in line:
            spec = line["spec"]
            targets = tuple(ResourceTarget(name, percent) for name, percent in spec["targets"].items())
            self.scalers[line["scaler_of"]] = HpaView(
                HpaSpec(spec["kind"], spec["name"], spec["min"], spec["max"], targets),
                name=line["name"],
                scaler=KINDS[line["is"]],
                metrics=tuple(line["metrics"]),
                behavior=line.get("behavior"),
                created=line["created"],
                idle_min_replicas=line["least"],
            )
            return
        columns = {
            Column(name): array("d", [nan if value is None else float(value) for value in values])
            for name, values in line["columns"].items()
        }
        past = MetricHistory(str(line["of"]), int(line["begins"]), columns)
        gaps = tuple(
            Gap(int(first), int(last), column and Column(column), str(reason), str(advice))
            for first, last, column, reason, advice in line.get("gaps", ())
        )
        window_minutes = max(int(line.get("window", UNSTATED_WINDOW_MINUTES)), 1)
        chunk = SavedChunk(str(line["mark"]), past, self._definition(past.policy), gaps, window_minutes)
        self._kept.setdefault(past.policy, []).append(chunk)


def _is_filled(gap: Gap, past: MetricHistory, chunks: Iterable[SavedChunk] = ()) -> bool:
    """Return whether another run has read the minutes of a gap: `past` has their values, or a chunk is complete."""
    values = past.between(gap.first, gap.last).column(gap.column or Column.RATE)
    has_values = len(values) == (gap.last - gap.first) // MINUTE + 1 and not any(map(isnan, values))
    return has_values or any(chunk.is_complete(gap.first, gap.last) for chunk in chunks)


def merge_histories(policy: str, parts: Sequence[MetricHistory]) -> MetricHistory:
    """Merge chunks into one continuous history. Where they overlap, the later chunk's non-NaN values win."""
    parts = [part for part in parts if part.minutes]
    if not parts:
        return MetricHistory(policy, 0)
    begins, ends = min(part.begins for part in parts), max(part.ends for part in parts)
    columns = {c: array("d", [nan]) * ((ends - begins) // MINUTE + 1) for part in parts for c in part.columns}
    for part in parts:
        first = (part.begins - begins) // MINUTE
        for column, values in part.columns.items():
            whole = columns[column]
            for minute, value in enumerate(values, first):
                if not isnan(value):
                    whole[minute] = value
    return MetricHistory(policy, begins, columns)


def fetch_histories(
    settings: Settings,
    policies: Iterable[LoadedPolicy],
    store: HistoryFile,
    since: int,
    until: int,
    *,
    clock: Clock = SYSTEM_CLOCK,
) -> Iterator[BacktestInput]:
    """Yield each service's history, reading from Prometheus the days that are not yet complete in the history file.

    Whatever cannot be read is described in the service's `problems`. If that is everything, its history is empty.
    """
    policies = list(policies)
    retriers = dict[str, Retrier]()
    scalers, problems = _read_autoscalers(settings, [item.policy for item in policies])
    for problem in problems:
        print_safe(f"trimtab: {problem}", sys.stderr)
    with ExitStack() as connections:
        for item in policies:
            policy = item.policy
            if not policy.spec.has_signals:
                problem = "its policy has no `signals`, so Prometheus has no history of it; replay its --journal"
                yield BacktestInput(policy, MetricHistory(policy.key, since), None, [problem])
                continue
            url = (policy.spec.signals.prometheus or settings.prometheus_url).rstrip("/")
            if url not in retriers:
                server = connections.enter_context(closing(connect_for_history(url, settings, clock)))
                retriers[url] = Retrier(server, on_retry=RetryNotice())
            scaler = scalers.get(policy.key)
            store.add_policy(item)
            if scaler is not None:
                store.add_scaler(policy.key, scaler)
            try:
                inputs = _fetch_history(retriers[url], policy, store, (since, until), scaler)
            except DependencyError as error:
                young = _short_history_warning(retriers[url], policy, until) if isinstance(error, NotFound) else None
                inputs = BacktestInput(policy, MetricHistory(policy.key, since), scaler, [young or str(error)])
            yield inputs


def _fetch_history(
    retrier: Retrier, policy: LoadPolicy, store: HistoryFile, period: tuple[int, int], scaler: HpaView | None
) -> BacktestInput:
    """Return one service's history and the problems in reading it, saving each day as soon as it has been read.

    Raises:
        DependencyError: the service's series cannot be found.
    """
    since, until = period
    retrier.server.reload_credentials()
    queries = build_history_queries(
        retrier.server, policy, since, until, by_cpu=_scales_on_cpu(scaler), retrier=retrier
    )
    until -= queries.lag_seconds
    parts = store.pieces(policy.key, queries.mark)
    for first, last in _split_by_utc_day(since, until):
        show_progress(policy.key, first - since, until - since)
        if store.find(policy.key, queries.mark, first, last) is None:
            earlier_gaps = len(queries.gaps)
            day = read_history(retrier.server, queries, first, last)
            gaps = queries.gaps[earlier_gaps:]
            if day.known(Column.RATE) or not gaps:
                store.add(queries.mark, day, gaps, window_minutes=queries.window)
            parts.append(day)
    show_progress(policy.key, until - since, until - since)
    past = merge_histories(policy.key, parts).between(since, until)
    problems = [*queries.problems, *describe_gaps(gap for gap in queries.gaps if not _is_filled(gap, past))]
    if not past.known(Column.RATE):
        young = None if queries.gaps else _short_history_warning(retrier, policy, until)
        if young or queries.gaps:
            return BacktestInput(policy, MetricHistory(policy.key, since), scaler, [young] if young else problems)
    return BacktestInput(policy, past, scaler, [*problems, *store.left_out(past, since)], queries.window)


def _short_history_warning(retrier: Retrier, policy: LoadPolicy, until: int) -> str | None:
    """Return a message if Prometheus is known to have scraped the policy's service too briefly to replay it."""
    if retrier.down is None:
        with suppress(DependencyError):  # the caller reports the missing history in any case
            series = f"up{{{matchers([policy.spec.instances.selector])}}}"
            return explain_short_history(retrier.server, policy.key, until, series)
    return None


def _read_autoscalers(settings: Settings, policies: Sequence[LoadPolicy]) -> tuple[dict[str, HpaView], list[str]]:
    """Read each policy's current autoscaler from Kubernetes; return them by policy key, with any errors."""
    scaled_policies = [policy for policy in policies if policy.spec.scaling is not None]
    try:
        kube = KubeApi.connect(settings) if scaled_policies else None
    except ConfigError as error:
        return {}, [str(error)]
    if kube is None:
        return {}, []
    views, problems = read_kubernetes(kube, scaled_policies, Deadline.after(TIMEOUT_SECONDS))
    autoscalers = {key: scaler for key, view in views.items() if (scaler := known(view.hpa)) is not None}
    return autoscalers, [*problems]


def _scales_on_cpu(autoscaler: HpaView | None) -> bool:
    """Return whether there is an autoscaler and it has a CPU metric."""
    return autoscaler is not None and any(trigger.counts == (CPU,) for trigger in triggers_of(autoscaler)[0])


def _split_by_utc_day(since: int, until: int) -> Iterator[tuple[int, int]]:
    """Split a period into (first minute, last minute) pairs per UTC day, so that repeated runs reuse saved chunks."""
    while since <= until:
        last = min(until, since // DAY_SECONDS * DAY_SECONDS + DAY_SECONDS - MINUTE)
        yield since, last
        since = last + MINUTE
