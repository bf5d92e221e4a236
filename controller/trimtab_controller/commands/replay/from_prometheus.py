"""`trimtab replay` without a journal: backtest each policy against its service's history in Prometheus."""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from trimtab._clock import SYSTEM_CLOCK
from trimtab_controller.clients.deadline import Deadline
from trimtab_controller.commands.init import templates
from trimtab_controller.commands.init.command import discover_fleet
from trimtab_controller.commands.replay.history_file import TIMEOUT_SECONDS, HistoryFile, fetch_histories
from trimtab_controller.commands.replay.policy_edit import apply_suggestion
from trimtab_controller.commands.replay.report_html import render_page
from trimtab_controller.commands.replay.workers import BacktestInput, backtest_all
from trimtab_controller.commands.time_args import parse_time
from trimtab_controller.errors import ConfigError, DependencyError
from trimtab_controller.model.metric_history import MINUTE
from trimtab_controller.observe.prometheus import PrometheusServer
from trimtab_controller.observe.range_queries import explain_short_history
from trimtab_controller.policy.files import PolicyFile
from trimtab_controller.policy.load import LoadedPolicy, load_strict
from trimtab_controller.policy.store import PolicyStore
from trimtab_controller.settings import Settings
from trimtab_controller.terminal import print_safe

DEFAULT_SINCE = "10d"
"""The default backtest period, which matches the usual retention of Prometheus."""
DEFAULT_POLICY_FOLDER = "fleet"
"""The folder to which `trimtab init` writes policies by default."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplayOptions:
    """The command-line options of a backtest.

    Args:
        policy_folder: the policy folder, if given. Otherwise `init`'s folder, or else discovery, is used.
        since: the start of the period.
        until: the end of the period.
        save: a file in which to cache the history.
        from_file: a saved history to read instead of Prometheus.
        gpu_hour: the price of one GPU-hour.
        suggest: also find the policy change with the largest benefit.
        write: apply that change to the policy's file.
        html: a file to which to write an HTML report.
    """

    policy_folder: str | None = None
    since: str | None = None
    until: str | None = None
    save: str | None = None
    from_file: str | None = None
    gpu_hour: float | None = None
    suggest: bool = False
    write: bool = False
    html: str | None = None
    as_json: bool = False


def run_backtests(settings: Settings, names: Sequence[str], options: ReplayOptions, now: datetime | None = None) -> int:
    """Backtest each policy and print its report. Return 1 if a service could not be evaluated, else 0.

    Args:
        names: the policies to test; empty for all.
        now: overrides the current time, for tests.

    Raises:
        TrimtabError: a policy, time or file is invalid, or Prometheus is unavailable.
    """
    policies, store, histories = _load_histories(settings, names, options, now or SYSTEM_CLOCK.now().astimezone())
    documents = list[str]()
    parts = list[str]()
    failed = False
    with_suggestion = options.suggest or options.write
    for service, report in backtest_all(
        histories, options.gpu_hour, with_suggestion=with_suggestion, many=len(policies) > 1 and len(names) != 1
    ):
        if report.refused:
            service.problems += [] if service.problems and not service.past.minutes else [report.refused]
            failed = True
        else:
            text = report.text
            if options.write and report.change is not None:
                text += apply_suggestion(policies[service.policy.key].source, report.change)
            if not options.as_json:
                print_safe(("\n" if documents else "") + text)
            documents.append(report.document if options.as_json else "")
            parts.append(report.part if options.html else "")
        for problem in service.problems:
            print_safe(f"trimtab: {service.policy.key}: {problem}", sys.stderr)
    for problem in store.problems:
        print_safe(f"trimtab: {problem}", sys.stderr)
    if documents and not (options.as_json or with_suggestion):
        print_safe(
            "\nNext: --suggest tries changes of the policy on the same history; "
            "--html FILE shows each move with its reason."
        )
    if options.html:
        _write_page(Path(options.html), render_page(parts))
    if options.as_json:
        print_safe(f'{{"services": [{", ".join(documents)}]}}')
    return 1 if failed or not documents else 0


def _load_histories(
    settings: Settings, names: Sequence[str], options: ReplayOptions, now: datetime
) -> tuple[dict[str, LoadedPolicy], HistoryFile, Iterable[BacktestInput]]:
    """Return the known policies by key, the history file, and the chosen services' histories, which load lazily."""
    if options.save and options.from_file:
        raise ConfigError("--save and --from-file cannot be used together")
    begins, ends = _parse_period(options.since, options.until, now)
    history_path = options.from_file or options.save
    store = HistoryFile(Path(history_path) if history_path else None, must_exist=options.from_file is not None)
    if options.from_file:
        written = {
            item.policy.key: item
            for item in _load_policy_folder(options.policy_folder)
            if item.policy.key in store.policies
        }
        known = store.policies | written
        span = (begins if options.since else 0, ends if options.until else 1 << 40)
        return known, store, store.recalled([known[key].policy for key in _select_keys(known, names)], *span)
    known = {
        item.policy.key: item
        for item in _load_policy_folder(options.policy_folder) or _discover_policies(settings, begins, ends)
    }
    chosen = [known[key] for key in _select_keys(known, names)]
    return known, store, fetch_histories(settings, chosen, store, begins, ends)


def _write_page(path: Path, text: str) -> None:
    """Write the HTML report to a file; raise `ConfigError` if that fails."""
    try:
        path.write_text(text, encoding="utf-8")
    except OSError as error:
        raise ConfigError(f"--html {path}: {error.strerror}") from error


def _parse_period(since: str | None, until: str | None, now: datetime) -> tuple[int, int]:
    """Parse `--since` and `--until` into Unix times, rounded down to whole minutes."""
    ends = int(now.timestamp() if until is None else parse_time(until, now)) // MINUTE * MINUTE
    begins = int(parse_time(since or DEFAULT_SINCE, now)) // MINUTE * MINUTE
    if begins >= ends:
        raise ConfigError(f"--since {since or DEFAULT_SINCE} is not before --until {until or 'now'}")
    return begins, ends


def _load_policy_folder(policy_folder: str | None) -> tuple[LoadedPolicy, ...]:
    """Load the policies in the given folder, or in `init`'s default folder if it exists; print any errors."""
    folder = Path(policy_folder or DEFAULT_POLICY_FOLDER)
    if not policy_folder and not folder.is_dir():
        return ()
    policy_set = PolicyStore(folder).load()
    for line in (*policy_set.warnings, *policy_set.faults):
        print_safe(str(line), sys.stderr)
    return policy_set.loaded


def _discover_policies(settings: Settings, begins: int, at: int) -> list[LoadedPolicy]:
    """Generate a policy, as `init` would, for each model server present at the end of the available history."""
    server = PrometheusServer(settings.prometheus_url, settings)
    step = 5 * MINUTE
    last = min(server.clock.time(), float(at + MINUTE))
    short_history_warning = None
    with suppress(DependencyError):  # discovery below reports the failure, with advice
        server.reload_credentials()
        points = server.range(
            "count(up)", begins + (at - begins) % step, at, step, Deadline.after(TIMEOUT_SECONDS, server.clock)
        )
        last = points[-1][0] if points else last
        short_history_warning = explain_short_history(server, "metrics", at)
    server.close()
    cluster, fleet, problems = discover_fleet(settings, (), last)
    for problem in [short_history_warning, *problems] if short_history_warning and not fleet else problems:
        print_safe(f"trimtab: {problem}", sys.stderr)
    files = [
        PolicyFile(
            f"{service.namespace}.{service.name}.yaml",
            templates.render_policy(service, cluster_known=bool(cluster.ports)).encode(),
        )
        for service in fleet
    ]
    return list(load_strict(files)) if files else []


def _select_keys(known: Collection[str], names: Sequence[str]) -> list[str]:
    """Resolve policy names to keys, or return all keys if none is given; raise if one is unknown or ambiguous."""
    keys = []
    for name in names:
        matches = [key for key in known if name in (key, key.partition("/")[2])]
        if len(matches) != 1:
            which = (
                f"which one? {', '.join(matches)}"
                if matches
                else f"no such policy; known are {', '.join(known) or 'none'}"
            )
            raise ConfigError(f"{name}: {which}")
        keys += matches
    return list(dict.fromkeys(keys)) if names else [*known]
