"""`trimtab replay` without a journal: what each service ran in the last days, and what its policy would have run."""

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
from trimtab_controller.commands.init.command import look
from trimtab_controller.commands.replay.history_file import PATIENCE_SECONDS, Store, from_prometheus
from trimtab_controller.commands.replay.policy_edit import write
from trimtab_controller.commands.replay.report_html import page
from trimtab_controller.commands.replay.workers import Recalled, judged
from trimtab_controller.commands.time_args import instant
from trimtab_controller.errors import ConfigError, DependencyError
from trimtab_controller.model.metric_history import MINUTE
from trimtab_controller.observe.prometheus import PrometheusServer
from trimtab_controller.observe.range_queries import explain_short_history
from trimtab_controller.policy.files import PolicyFile
from trimtab_controller.policy.load import LoadedPolicy, load_strict
from trimtab_controller.policy.store import PolicyStore
from trimtab_controller.settings import Settings
from trimtab_controller.terminal import print_safe

DAYS = "10d"
"""What Prometheus keeps as people install it."""
WRITTEN = "fleet"
"""Where `trimtab init` writes policies unless it is told otherwise."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Wanted:
    """What was asked for.

    Args:
        told: the folder of policies, if one was named. Else it is what `init` wrote, or there is a policy for each model server found.
        since: from when on; `until` likewise.
        save: a file to keep the history in; `from_file` one to read instead of Prometheus.
        gpu_hour: what a GPU costs an hour.
        suggest: also the change to each policy that brings most; `write` makes it in the policy's file.
        html: a file for the same as a page.
    """

    told: str | None = None
    since: str | None = None
    until: str | None = None
    save: str | None = None
    from_file: str | None = None
    gpu_hour: float | None = None
    suggest: bool = False
    write: bool = False
    html: str | None = None
    as_json: bool = False


def look_back(settings: Settings, names: Sequence[str], wanted: Wanted, now: datetime | None = None) -> int:
    """Print the verdict on each service. 0, or 1 when one could not be judged.

    Args:
        names: the policies; all when there are none.
        wanted: the options.
        now: for tests.

    Raises:
        TrimtabError: there is no such policy or time, a file cannot be used, or Prometheus does not answer.
    """
    known, store, recalled = _recall(settings, names, wanted, now or SYSTEM_CLOCK.now().astimezone())
    documents, parts, failed = list[str](), list[str](), False
    changes = wanted.suggest or wanted.write
    for one, verdict in judged(recalled, wanted.gpu_hour, changes=changes, many=len(known) > 1 and len(names) != 1):
        if verdict.refused:
            one.problems += [] if one.problems and not one.past.minutes else [verdict.refused]
            failed = True
        else:
            text = verdict.text
            if wanted.write and verdict.change is not None:
                text += write(known[one.policy.key].source, verdict.change)
            if not wanted.as_json:
                print_safe(("\n" if documents else "") + text)
            documents.append(verdict.document if wanted.as_json else "")
            parts.append(verdict.part if wanted.html else "")
        for problem in one.problems:
            print_safe(f"trimtab: {one.policy.key}: {problem}", sys.stderr)
    for problem in store.problems:
        print_safe(f"trimtab: {problem}", sys.stderr)
    if documents and not (wanted.as_json or changes):
        print_safe(
            "\nNext: --suggest tries changes of the policy on the same history; --html FILE shows each move with its reason."
        )
    if wanted.html:
        _write_page(Path(wanted.html), page(parts))
    if wanted.as_json:
        print_safe(f'{{"services": [{", ".join(documents)}]}}')
    return 1 if failed or not documents else 0


def _recall(
    settings: Settings, names: Sequence[str], wanted: Wanted, now: datetime
) -> tuple[dict[str, LoadedPolicy], Store, Iterable[Recalled]]:
    """The policies by key, the file, and the past of those that were chosen."""
    if wanted.save and wanted.from_file:
        raise ConfigError("--save keeps what Prometheus tells, and --from-file asks no Prometheus: give one of them")
    begins, ends = _span(wanted.since, wanted.until, now)
    kept = wanted.from_file or wanted.save
    store = Store(Path(kept) if kept else None, must_exist=wanted.from_file is not None)
    if wanted.from_file:
        written = {item.policy.key: item for item in _written(wanted.told) if item.policy.key in store.policies}
        known = store.policies | written
        span = (begins if wanted.since else 0, ends if wanted.until else 1 << 40)
        return known, store, store.recalled([known[key].policy for key in _chosen(known, names)], *span)
    known = {item.policy.key: item for item in _written(wanted.told) or _found(settings, begins, ends)}
    chosen = [known[key] for key in _chosen(known, names)]
    return known, store, from_prometheus(settings, chosen, store, begins, ends)


def _write_page(path: Path, text: str) -> None:
    try:
        path.write_text(text, encoding="utf-8")
    except OSError as error:
        raise ConfigError(f"--html {path}: {error.strerror}") from error


def _span(since: str | None, until: str | None, now: datetime) -> tuple[int, int]:
    """The first and the last minute, seconds since the epoch."""
    ends = int(now.timestamp() if until is None else instant(until, now)) // MINUTE * MINUTE
    begins = int(instant(since or DAYS, now)) // MINUTE * MINUTE
    if begins >= ends:
        raise ConfigError(f"--since {since or DAYS} is not before --until {until or 'now'}")
    return begins, ends


def _written(told: str | None) -> tuple[LoadedPolicy, ...]:
    """The policies of the folder that was named, or of the one that `init` writes; none where there is none."""
    folder = Path(told or WRITTEN)
    if not told and not folder.is_dir():
        return ()
    found = PolicyStore(folder).load()
    for line in (*found.warnings, *found.faults):
        print_safe(str(line), sys.stderr)
    return found.loaded


def _found(settings: Settings, begins: int, at: int) -> list[LoadedPolicy]:
    """A policy for each model server that Prometheus knew at last, as `init` would write it."""
    server, step = PrometheusServer(settings.prometheus_url, settings), 5 * MINUTE
    last, young = min(server.clock.time(), float(at + MINUTE)), None
    with suppress(DependencyError):  # `look` says it, and what to do
        server.begin()
        known = server.range(
            "count(up)", begins + (at - begins) % step, at, step, Deadline.after(PATIENCE_SECONDS, server.clock)
        )
        last = known[-1][0] if known else last
        young = explain_short_history(server, "metrics", at)
    server.close()
    cluster, fleet, problems = look(settings, (), last)
    for problem in [young, *problems] if young and not fleet else problems:
        print_safe(f"trimtab: {problem}", sys.stderr)
    files = [
        PolicyFile(f"{one.namespace}.{one.name}.yaml", templates.policy(one, asked=bool(cluster.ports)).encode())
        for one in fleet
    ]
    return list(load_strict(files)) if files else []


def _chosen(known: Collection[str], names: Sequence[str]) -> list[str]:
    """The keys of these policies, of all when none is named."""
    found = []
    for name in names:
        fits = [key for key in known if name in (key, key.partition("/")[2])]
        if len(fits) != 1:
            which = (
                f"which one? {', '.join(fits)}" if fits else f"no such policy; known are {', '.join(known) or 'none'}"
            )
            raise ConfigError(f"{name}: {which}")
        found += fits
    return list(dict.fromkeys(found)) if names else [*known]
