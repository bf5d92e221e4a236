"""Reading of a service's per-minute history from Prometheus, in range queries well below the server's limits."""

from __future__ import annotations

import re
from array import array
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from hashlib import sha256
from math import inf, isnan, nan

from trimtab_controller.clients.deadline import Deadline
from trimtab_controller.errors import NotFound, Rejected, TimedOut
from trimtab_controller.model.metric_history import MINUTE, Column, MetricHistory
from trimtab_controller.model.sample import Signal
from trimtab_controller.observe.pod_cgroups import CONTAINERS, POD_CGROUP, find_unlabelled
from trimtab_controller.observe.prometheus import PrometheusServer
from trimtab_controller.observe.promql import Want, duration, matchers, pod_selector, questions, wants_of
from trimtab_controller.observe.query_runner import Asking, Habits
from trimtab_controller.observe.scrape_detection import Scraping, apart, as_scraped, histograms, scrapings
from trimtab_controller.observe.spelling import ORIGINAL_ONLY, Spelling, in_spellings, respell, spellings_of
from trimtab_controller.policy.presets import Preset, load_preset
from trimtab_controller.policy.scaling import ScaleTarget
from trimtab_controller.policy.schema import LoadPolicy, Scaling
from trimtab_controller.policy.scrape_defaults import SCRAPES
from trimtab_controller.scaler.kinds import HPA

DAY = 1440
"""The longest range of one query: a 40 kB response, and an eighth of the points that Prometheus allows."""
LEAST = 15
"""The shortest range that is tried before giving up. Shorter ranges would need too many queries."""
QUICK_SECONDS = 2.0
"""A query that takes longer is retried with half the range, which keeps the load on Prometheus low."""
PATIENCE_SECONDS = 30.0
"""The timeout of queries that cannot be split further."""
JUST = 1.1
"""A rate counts only if the last scrape is at most this many intervals old; older windows understate it."""
PRESENT = 1.5
"""Scrape intervals for which an instance still counts after its last scrape, instead of the 5-minute lookback."""
WHOLE_SECONDS = 300.0
"""The shortest history that yields per-minute values even at one scrape per minute."""
NEEDED = frozenset({Column.RATE, Column.SERVING, Column.RUNNING})
"""Columns without which there is no usable history."""
REFINING = frozenset({Column.LAST_ROUND})
"""Columns that only make others more exact. Saved days that lack them are still used."""
BRIDGED = 10
"""The longest scrape gap that is filled in from counters. Longer gaps would average away too much."""
SELDOM = {Column.ITL: 5}
"""Columns that are sampled less often than each minute, because they are only used to fit a curve."""
OF_REQUESTS = (Column.TTFT, Column.ITL, Column.ITL_MEAN, Column.QUANTILE, Column.MEAN)
HISTOGRAMS = frozenset({Column.TTFT, Column.PACE, Column.QUANTILE})
"""Columns with many underlying series, which are read in non-overlapping windows to save work."""
COUNTED = frozenset({Column.RATE, Column.FAILED, Column.PROMPT, Column.ANSWER, Column.PACE, *OF_REQUESTS})
"""Columns derived from counters."""
OF_CURVES = frozenset({Column.ITL, Column.ITL_MEAN})
"""Columns used only for curve fitting, whose gaps need not be filled."""
OF_SERVERS = COUNTED | {Column.WAITING, Column.IN_FLIGHT}
"""Columns that come from the model servers' own metrics."""
HOUR = 60 * MINUTE
TOKEN_TIMES = (Signal.TTFT, Signal.ITL, Signal.ITL_MEAN)
TOKENS = {Column.PROMPT: "prompt_tokens_total", Column.ANSWER: "generation_tokens_total"}
OF_LLM = "e2e_request_latency_seconds_count"
"""Servers that export it, as vLLM and SGLang do, count `TOKENS` under the same prefix."""


@dataclass(slots=True)
class Questions:
    """The range queries for one service's history, and the state of reading them.

    Args:
        queries: a single-series PromQL query for each column.
        over: builds the same queries for a window of the given number of seconds.
        window: the minutes that one sample covers.
        twice: PromQL that is 0 for an hour without duplicate scrapes; empty if that cannot be determined.
        plain: queries without deduplication, three times faster, for periods without duplicate scrapes.
        problems: messages about columns that could not be read.
        spans: each column's chunk size in minutes, if reduced after a slow or rejected query.
        patience: the overall deadline, after which no more queries are sent.
    """

    policy: LoadPolicy
    queries: Mapping[Column, str]
    over: Callable[[float], Mapping[Column, str]]
    window: int
    twice: str = ""
    plain: Mapping[Column, str] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)
    spans: dict[Column, int] = field(default_factory=dict)
    patience: Deadline = field(default_factory=lambda: Deadline.after(inf))

    @property
    def mark(self) -> str:
        """A fingerprint of the queries. Saved history with another fingerprint cannot be reused."""
        asked = (f"{name} {query}" for name, query in self.queries.items() if name not in REFINING)
        return sha256("\n".join(asked).encode()).hexdigest()[:16]


def ask_about(
    server: PrometheusServer, policy: LoadPolicy, since: int, until: int, *, by_cpu: bool = False
) -> Questions:
    """Detect how a service was scraped between two Unix times, and build the matching range queries.

    Args:
        by_cpu: also query CPU usage, which is costly because it reads the whole namespace.

    Raises:
        TrimtabError: Prometheus is unavailable, or has no series of the service in this period.
    """
    preset = None if policy.spec.signals.preset is None else load_preset(policy.spec.signals.preset)
    selector = matchers([policy.spec.instances.selector])
    seen = ""
    for metric in ("up", *(_first_required(preset, spellings_of(preset.name)) if preset else ())):
        seen = seen or f"{metric}{{{selector}}}"
        step = max(5 * MINUTE, (until - since) // 5000 // MINUTE * MINUTE)
        begin = until - (until - since) // step * step  # so that the end is one of the instants
        there = server.range(
            f"count({metric}{{{selector}}})", begin, until, step, Deadline.after(PATIENCE_SECONDS, server.clock)
        )
        if there:
            seen = f"{metric}{{{selector}}}"
            break
    else:
        raise NotFound(
            "Prometheus", f"{server.url} has no series {seen} in this time; look at instances.selector of {policy.key}"
        )
    scraping = [_scraping(server, policy, at) for at in dict.fromkeys((there[0][0] + 4 * MINUTE, there[-1][0]))]
    slowest = float(round(max(one.every or 0.0 for one in scraping))) or MINUTE / SCRAPES
    labels = tuple(sorted({label for one in scraping for label in one.labels}))
    spellings = tuple(spelling for spelling in Spelling if any(spelling in one.spellings for one in scraping))
    reads_cpu = by_cpu or (preset is not None and Signal.CPU in preset.queries)
    scraped = Scraping(
        slowest,
        labels,
        native=_native(server, policy, selector, there[-1][0], spellings),
        spellings=spellings,
        pod_cgroups=reads_cpu and bool(find_unlabelled(_asking(server, there[-1][0]), [policy])[policy.key]),
    )
    required = _first_required(preset, spellings) if preset else []

    def about(seconds: float, scraped: Scraping = scraped) -> dict[Column, str]:
        """Build each column's query for a rate window of the given length."""
        signals = policy.spec.signals.model_copy(update={"window": seconds})
        asks = policy.model_copy(update={"spec": policy.spec.model_copy(update={"signals": signals})})
        queries = _Writer(asks, preset, scraped, seen).queries()
        return {c: query for c, query in queries.items() if by_cpu or c is not Column.CPU_USED}

    window = max(float(MINUTE), SCRAPES * slowest)
    plain = {c: query for c, query in about(window, scraped._replace(labels=())).items() if c in OF_SERVERS}
    return Questions(
        policy,
        about(window),
        lambda seconds: about(seconds + PRESENT * slowest),  # a longer one begins with the last scrape before it
        max(1, int(window) // MINUTE),
        _twice(required[0], selector, apart(policy, labels)) if len(required) == 1 else "",
        plain,
    )


def _first_required(preset: Preset, spellings: Sequence[Spelling]) -> list[str]:
    """Return the name of the preset's first required metric in each spelling."""
    return [
        respell(name, preset.name, spelling) for name in preset.requires[:1] for spelling in spellings or ORIGINAL_ONLY
    ]


def _twice(metric: str, selector: str, labels: tuple[str, ...]) -> str:
    """Build PromQL that counts series which differ from another only in `labels`, that is, duplicate scrapes."""
    lately = (f"last_over_time({name}{{{selector}}}[{duration(2 * HOUR)}])" for name in (metric, "up"))
    own, targets = (f"count({series}) - count(group without ({', '.join(labels)}) ({series}))" for series in lately)
    return f"{own} + ({targets} or vector(0))"


def too_young(server: PrometheusServer, what: str, until: float, series: str = "up") -> str | None:
    """Return a message if the series began too recently to be replayed, or None otherwise.

    Args:
        what: how to describe the series in the message.
        until: the end of the last whole minute; newer samples count too.
    """
    ends, step = min(server.clock.time(), until + MINUTE), 5.0
    there = server.range(
        f"count({series})", ends - WHOLE_SECONDS, ends, step, Deadline.after(PATIENCE_SECONDS, server.clock)
    )
    if not there or there[0][0] < ends - WHOLE_SECONDS + step:
        return None
    has, needs = f"{ends - there[0][0] + step:.0f} seconds of {what}", f"{WHOLE_SECONDS / MINUTE:.0f} minutes"
    return f"Prometheus has {has}; replay needs at least {needs}, and some days to be worth it. Try again then"


def read(server: PrometheusServer, asked: Questions, since: int, until: int) -> MetricHistory:
    """Read a service's per-minute history between two Unix times, filling short scrape gaps from counters.

    Raises:
        TrimtabError: Prometheus is unavailable, or rejects even the smallest queries.
    """
    columns = _columns(server, asked, since, until)
    rate, running, margin = columns[Column.RATE], columns[Column.RUNNING], MINUTE * BRIDGED
    for edge, at in ((0, since), (len(rate) - 1, until)):
        if isnan(rate[edge]) and not isnan(running[edge]):  # a gap that goes on outside, as over midnight
            around = _columns(server, asked, at - margin, at + margin)
            for minute in range(max(edge - BRIDGED, 0), min(edge + BRIDGED + 1, len(rate))):
                for column in (COUNTED | {Column.SERVING}) & columns.keys() if isnan(rate[minute]) else ():
                    columns[column][minute] = around[column][minute - edge + BRIDGED]
    return MetricHistory(asked.policy.key, since, columns)


def _columns(server: PrometheusServer, asked: Questions, since: int, until: int) -> dict[Column, array[float]]:
    """Read every column's per-minute values for a period. An optional column that fails is left as NaN."""
    columns, plain = {}, asked.plain if _scraped_once(server, asked, since, until) else {}
    for column, query in asked.queries.items():
        values = array("d", [nan]) * ((until - since) // MINUTE + 1)
        try:
            _fill(server, asked, column, since, values, query=plain.get(column, query))
        except (Rejected, TimedOut) as error:
            if column in NEEDED:
                raise
            problem = f"{column} cannot be read: {error.message}"
            asked.problems += [] if problem in asked.problems else [problem]
        columns[column] = values
    _bridge(server, asked, since, columns)
    return columns


def _scraped_once(server: PrometheusServer, asked: Questions, since: int, until: int) -> bool:
    """Return True only if Prometheus confirms that no server was scraped by two targets during the period."""
    if not asked.twice or asked.patience.expired():
        return False
    try:
        hours = server.range(
            asked.twice, since, until + HOUR, HOUR, Deadline.after(asked.patience.cap(QUICK_SECONDS), server.clock)
        )
    except (Rejected, TimedOut):
        return False
    return bool(hours) and not any(count for _, count in hours)


def _bridge(server: PrometheusServer, asked: Questions, since: int, columns: Mapping[Column, array[float]]) -> None:
    """Fill short gaps in the columns in place, from the counters' increase across each gap.

    Overloaded servers often miss scrapes, but their counters keep running.
    """
    rate, running, known = columns[Column.RATE], columns[Column.RUNNING], -1
    told = {column for column in (COUNTED - OF_CURVES) & columns.keys() if not all(map(isnan, columns[column]))}
    for minute, value in enumerate(rate):
        if isnan(value):
            continue
        before, known = known, minute
        gap = range(before + 1, minute)
        if not gap or len(gap) > BRIDGED or before < 0 or any(isnan(running[n]) for n in gap):
            continue
        ends = since + MINUTE * gap[-1]
        for column, query in asked.over(float(MINUTE * len(gap))).items():
            if column in told and not asked.patience.expired():
                found = server.ask(
                    query, ends, Deadline.after(asked.patience.cap(PATIENCE_SECONDS), server.clock)
                ).series
                for n in gap if found else ():
                    columns[column][n] = float(f"{found[0].value:.6g}")
        if not isnan(rate[gap[0]]):
            served = min(columns[Column.SERVING][before], columns[Column.SERVING][minute])
            for n in gap:
                columns[Column.SERVING][n] = served


def _fill(
    server: PrometheusServer, asked: Questions, column: Column, since: int, values: array[float], *, query: str
) -> None:
    """Fill `values` with a query's per-minute results, halving the chunk size when the server is slow or refuses."""
    every = MINUTE * (asked.window if column in HISTOGRAMS else SELDOM.get(column, 1))
    done = len(values) - 1 if column is Column.GPUS else 0  # the last one counts
    while done < len(values) and not asked.patience.expired():
        span = min(asked.spans.get(column, DAY), len(values) - done)
        begin, began = since + MINUTE * done, server.clock.monotonic()
        smallest = span <= LEAST
        try:
            limit = Deadline.after(asked.patience.cap(PATIENCE_SECONDS if smallest else QUICK_SECONDS), server.clock)
            # At the same instants however long the pieces are. Each covers the minutes that end with it.
            first, last = (-(-(begin + MINUTE * n) // every) * every for n in (0, span - 1))
            points = server.range(query, first, last, every, limit)
        except (Rejected, TimedOut):
            if smallest:
                raise
            asked.spans[column] = span // 2
            continue
        if server.clock.monotonic() - began > QUICK_SECONDS / 2:
            asked.spans[column] = max(LEAST, span // 2)
        for at, value in points:
            after = round((at - since) / MINUTE) + 1
            rounded = float(f"{value:.6g}")
            for minute in range(max(after - every // MINUTE, done), min(after, done + span)):
                values[minute] = rounded
        done += span


def _scraping(server: PrometheusServer, policy: LoadPolicy, at: float) -> Scraping:
    """Detect how the policy's instances were scraped at Unix time `at`."""
    return scrapings(_asking(server, at), [policy])[policy.key]


def _asking(server: PrometheusServer, at: float) -> Asking:
    """Create a query runner with empty caches, for instant queries at Unix time `at`."""
    return Asking(server, at, Deadline.after(PATIENCE_SECONDS, server.clock), {}, Habits())


def _native(
    server: PrometheusServer, policy: LoadPolicy, selector: str, at: float, spellings: Sequence[Spelling]
) -> bool:
    """Return whether the preset's histograms were stored as native histograms at Unix time `at`."""
    preset = policy.spec.signals.preset or ""
    names = histograms(preset) if preset else ()

    def there(ending: str) -> bool:
        """Return whether any of the preset's histograms has series with this name suffix."""
        query = " or ".join(f"count({name}{ending}{{{selector}}})" for name in sorted(names))
        query = in_spellings(query, preset, spellings)
        return bool(server.ask(query, at, Deadline.after(PATIENCE_SECONDS, server.clock)).series)

    return bool(names) and not there("_count") and there("")


@dataclass(frozen=True, slots=True)
class _Writer:
    """A builder of one service's history queries. `seen` selects the series that show when instances were scraped."""

    policy: LoadPolicy
    preset: Preset | None
    scraping: Scraping
    seen: str

    def queries(self) -> dict[Column, str]:
        """Build the PromQL query for each history column."""
        every, key = self.scraping.every or MINUTE / SCRAPES, self.policy.spec.instances.key
        lately = f"last_over_time({self.seen}[{duration(PRESENT * every)}])"
        answered = " > 0" if self.seen.startswith("up{") else ""
        running = f"count(group by ({key}) ({lately}))"
        up = f"count(max by ({key}) ({lately}) > 0)" if answered else running
        # A millisecond less, as a range of Prometheus 2 takes in both of its ends.
        last_round = f"count(group by ({key}) (last_over_time({self.seen}[{duration(every - 0.001)}])))"
        ours = f"and on ({key}) group by ({key}) ({lately})"
        window = self.policy.spec.signals.window
        whole = " ".join(
            f"and on () (last_over_time({self.seen}[{duration(scrapes * every)}]{offset}){answered})"
            for scrapes, offset in ((JUST, ""), (PRESENT, f" offset {duration(window)}"))
        )
        return (
            {Column.RUNNING: running, Column.SERVING: up, Column.LAST_ROUND: last_round}
            | self._signals(ours, whole)
            | self._tokens()
            | self._workload(ours)
        )

    def _scaled(self) -> LoadPolicy:
        """Return the policy with a default `scaling` section if it has none, so that demand signals are queried too."""
        spec = self.policy.spec
        rules = spec.scaling or Scaling(scaleTargetRef=ScaleTarget(name=self.policy.metadata.name))
        return self.policy.model_copy(update={"spec": spec.model_copy(update={"scaling": rules})})

    def _signals(self, ours: str, whole: str) -> dict[Column, str]:
        """Build the fleet-wide queries for request rate, queue length, errors, CPU and latency.

        Args:
            ours: a PromQL suffix that keeps only this service's instances.
            whole: a PromQL suffix that keeps only fully scraped windows; others understate the rate.
        """
        wants = {want.what: want for want in as_scraped(wants_of(self._scaled(), self.preset), self.scraping)}
        # By instance. Series of the kubelet are those of a whole namespace.
        each = {
            what: f"({questions([want])[0].query})" if "$selector" in want.template or "$pods" not in want.template
            else f"(({questions([want])[0].query}) {ours})"
            for what, want in wants.items()
            if isinstance(what, Signal)
        }  # fmt: skip
        sums = ((Column.RATE, Signal.RATE), (Column.WAITING, Signal.QUEUE), (Column.IN_FLIGHT, Signal.IN_FLIGHT))
        found = {column: f"sum{each[signal]}" for column, signal in sums if signal in each}
        rate = each.get(Signal.RATE, "")
        if rate:
            found[Column.RATE] += f" {whole}"
        if rate and Signal.ERRORS in each:
            found[Column.FAILED] = f"sum(({each[Signal.ERRORS]} >= 0) * on ({self.policy.spec.instances.key}) {rate})"
        if Signal.CPU in each:
            found[Column.CPU] = f"avg{each[Signal.CPU]}"
        promised = self.policy.spec.slo
        for column in OF_REQUESTS:
            signal = Signal(column.value)
            if signal in each and (
                signal in TOKEN_TIMES or not promised.tokens or "latency" in promised.model_fields_set
            ):
                found[column] = self._of_all(wants[signal], each[signal], rate)
        if Column.ITL in found:
            original = as_scraped(wants_of(self._scaled(), self.preset), self.scraping._replace(spellings=()))
            itl = next(want for want in original if want.what is Signal.ITL)
            found[Column.PACE] = " or ".join(self._paces(itl)) or found[Column.ITL]
        return found

    def _paces(self, itl: Want) -> Iterator[str]:
        """Yield queries for the per-request time per output token: vLLM's histogram first, then the mean as a
        fallback.
        """
        for name in dict.fromkeys(re.findall(r"([a-zA-Z_:][\w:]*)_bucket", itl.template)):
            own = re.sub(r"[a-z_]+$", "request_time_per_output_token_seconds", name)
            quantile = f"histogram_quantile($quantile, sum by ($by, le) (rate({own}_bucket{{$selector}}[$window])))"
            mean = " / ".join(f"sum by ($by) (rate({name}_{part}{{$selector}}[$window]))" for part in ("sum", "count"))
            for template in (quantile, mean):
                spelled = in_spellings(template, itl.preset, self.scraping.spellings) if itl.preset else template
                yield self._of_all(replace(itl, template=spelled), "", "")

    def _of_all(self, want: Want, each: str, rate: str) -> str:
        """Aggregate a per-instance latency query over the fleet: exactly if possible, else as a rate-weighted mean."""
        key = self.policy.spec.instances.key
        if "sum by ($by" in want.template and "max by ($by" not in want.template:
            names = ", ".join(sorted(self.policy.spec.instances.selector))
            return f"max({questions([replace(want, template=want.template.replace('$by', names))])[0].query})"
        if not rate:
            return f"avg({each} >= 0)"
        return f"sum(({each} >= 0) * on ({key}) {rate}) / sum({rate} and on ({key}) ({each} >= 0))"

    def _tokens(self) -> dict[Column, str]:
        """Build the queries for input and output tokens per second, if the preset is for an LLM server."""
        found: dict[Column, str] = {}
        if self.preset is None:
            return found
        for llm in [name.removesuffix(OF_LLM) for name in self.preset.requires if name.endswith(OF_LLM)]:
            for column, name in TOKENS.items():
                template = f"sum by ($by) (rate({llm}{name}{{$selector}}[$window]))"
                wants = as_scraped([Want(self.policy, Signal.RATE, template, self.preset.name)], self.scraping)
                found[column] = f"sum({questions(wants)[0].query})"
        return found

    def _workload(self, ours: str) -> dict[Column, str]:
        """Build the queries for GPUs per replica, CPU utilization and replica count, from Kubernetes' own metrics."""
        rules, lately, found = self.policy.spec.scaling, duration(2 * MINUTE), dict[Column, str]()
        if self.policy.spec.instances.key == "pod":
            where = f'resource="nvidia_com_gpu",{matchers([pod_selector(self.policy)])}'
            of_one = f"sum by (pod) (last_over_time(kube_pod_container_resource_requests{{{where}}}[{lately}]))"
            found[Column.GPUS] = f"max({of_one} {ours})"
            of_pods = matchers([pod_selector(self.policy)])
            used, of_whole_pods = (
                f"rate(container_cpu_usage_seconds_total{{{series},{of_pods}}}[{duration(SCRAPES * MINUTE)}])"
                for series in (CONTAINERS, POD_CGROUP)
            )
            if self.scraping.pod_cgroups:
                used += f" or on (pod) {of_whole_pods}"
            asked = f'kube_pod_container_resource_requests{{resource="cpu",{of_pods}}}'
            parts = (f"sum(max by (pod, container) ({part}) {ours})" for part in (used, asked))
            if rules is not None:
                found[Column.CPU_USED] = " / ".join(parts)
        if rules is None or rules.scaler != HPA:
            return found
        kind = rules.scaleTargetRef.kind.lower()
        where = matchers([pod_selector(self.policy) | {kind: rules.scaleTargetRef.name}])
        found[Column.ASKED] = f"max(last_over_time(kube_{kind}_status_replicas{{{where}}}[{lately}]))"
        return found
