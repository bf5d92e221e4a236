"""Runs `trimtab queue`: validates the combination of options, and shows or watches the queues."""

import argparse
import itertools
import json
import shutil
import sys
from contextlib import ExitStack
from dataclasses import asdict

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab.errors import QueueError
from trimtab_common.errors import ConfigError, DependencyError, TrimtabError
from trimtab_common.jobs.operations import MAX_PAGE_JOBS
from trimtab_common.queue_summary import QueueMeter, QueueSummary
from trimtab_common.terminal import print_safe
from trimtab_controller.commands.queue import dead_letters, jobs, records
from trimtab_controller.commands.queue.queues import QueueName, Queues
from trimtab_controller.commands.queue.text import (
    format_backlog_details,
    format_external_progress,
    format_progress,
    format_running,
    format_states,
    format_summaries,
    one_line,
)

MEASURE_SECONDS = 1.0
"""How long a single report measures throughput. A longer time measures slower queues, and delays the output."""
WATCH_SECONDS = 2.0
ROUNDS_PER_SCAN = 5
"""Refreshes between two searches for new queues, each of which scans all keys."""


def run(arguments: argparse.Namespace, clock: Clock = SYSTEM_CLOCK) -> int:
    """Do what the arguments ask, and return the exit code."""
    _check_options(arguments)
    as_json = arguments.output == "json"
    try:
        with ExitStack() as closing:
            queues = Queues(arguments, closing)
            if records.is_requested(arguments):
                return records.run(queues, arguments)
            names = queues.find()
            if arguments.watch:
                _watch(queues, names, clock, as_json=as_json)
            if not _has_action(arguments):
                return _show(
                    queues, names, clock, as_json=as_json, must_exist=bool(arguments.policy or arguments.queue)
                )
            if not names and (arguments.policy or arguments.queue):
                raise TrimtabError(queues.describe_none())
            if _is_about_jobs(arguments):
                return jobs.run(queues, names, arguments)
            if arguments.pause is not None or arguments.resume:
                _set_pause(queues, names, arguments)
            elif arguments.dead_letters:
                dead_letters.show(queues, names, show_all=arguments.all, payloads=arguments.payloads, as_json=as_json)
            else:
                ids = arguments.requeue or arguments.purge
                return dead_letters.apply(queues, names, ids, purge=arguments.purge is not None, as_json=as_json)
    except QueueError as error:
        raise TrimtabError(str(error)) from error
    return 0


def _has_action(arguments: argparse.Namespace) -> bool:
    """Return whether the command is to do something other than show the queues."""
    changes = any(value is not None for value in (arguments.pause, arguments.requeue, arguments.purge))
    return changes or arguments.resume or arguments.dead_letters or _is_about_jobs(arguments)


def _has_filter(arguments: argparse.Namespace) -> bool:
    """Return whether an option selects some of the HTTP jobs."""
    return any(value is not None for value in (arguments.status, arguments.tenant, arguments.batch))


def _is_about_jobs(arguments: argparse.Namespace) -> bool:
    """Return whether the command is to list or change HTTP jobs."""
    has_option = any(getattr(arguments, name) is not None for name in (*jobs.ACTIONS, "limit", "after"))
    return has_option or arguments.list or _has_filter(arguments)


def _check_job_options(arguments: argparse.Namespace) -> None:
    """Raise `ConfigError` for an option that would be ignored, so that more jobs would change than were meant."""
    others = ("watch", "dead_letters", "requeue", "purge", "pause", "resume")
    if any(getattr(arguments, name) not in (None, False) for name in others):
        raise ConfigError("filters and pages apply only to --list, --retry, --cancel and --delete")
    if "" in (arguments.policy, arguments.tenant, arguments.batch):
        raise ConfigError("POLICY, --tenant and --batch must not be empty")
    if arguments.limit is not None and (arguments.all or not 1 <= arguments.limit <= MAX_PAGE_JOBS):
        raise ConfigError(f"give either a --limit of 1 to {MAX_PAGE_JOBS}, or --all")
    for name in jobs.ACTIONS:
        if (ids := getattr(arguments, name)) is None:
            continue
        if arguments.limit or arguments.after:
            raise ConfigError("--limit and --after apply only to --list")
        selects_many = arguments.all or arguments.status or arguments.batch
        if (ids and selects_many) or not (ids or selects_many or arguments.tenant):
            raise ConfigError(f"--{name} needs either ids, or a filter or --all, as in: trimtab queue --{name} ID")


def _check_options(arguments: argparse.Namespace) -> None:
    """Raise `ConfigError` for options that do not go together."""
    for flag, ids in (("--requeue", arguments.requeue), ("--purge", arguments.purge)):
        if ids is not None and bool(ids) == arguments.all:
            raise ConfigError(f"{flag} needs either ids or --all, as in: trimtab queue POLICY {flag} ID")
    if records.is_requested(arguments):
        records.check_options(arguments)
    if _is_about_jobs(arguments) or arguments.kind:
        _check_job_options(arguments)
    elif arguments.all and not arguments.dead_letters and arguments.requeue is None and arguments.purge is None:
        raise ConfigError("--all needs --list, --retry, --cancel, --delete, --dead-letters, --requeue or --purge")
    if arguments.payloads and not arguments.dead_letters:
        raise ConfigError("--payloads needs --dead-letters")


def _set_pause(queues: Queues, names: list[QueueName], arguments: argparse.Namespace) -> None:
    """Pause or resume the queues."""
    if not names:
        raise TrimtabError(queues.describe_none())
    if arguments.pause and not arguments.policy and any(queues.is_named(name, arguments.pause) for name in names):
        raise ConfigError(f"--pause takes a reason; for one service, use: trimtab queue {arguments.pause} --pause")
    for name in names:
        if arguments.resume:
            queues.open(name).resume()
        else:
            queues.open(name).pause(arguments.pause)
    verb = "resumed" if arguments.resume else "paused"
    if arguments.output == "json":
        print_safe(json.dumps({verb: [name._asdict() for name in names]}, indent=2))
    else:
        print_safe("\n".join(one_line(f"{verb} {name.policy} {name.queue}") for name in names))


def _show(queues: Queues, names: list[QueueName], clock: Clock, *, as_json: bool, must_exist: bool) -> int:
    """Print each queue's figures and running jobs once. Return the exit code, which is 1 if one cannot be read."""
    external_queues = queues.find_external(clock)
    external = external_queues.read()
    if must_exist and not names and not external:
        raise TrimtabError(queues.describe_none())
    names = [name for name in names if not (external and queues.is_replaced(name))]
    meter = QueueMeter()
    readings = [queues.open(name).inspect() for name in names]
    unmeasured = [summary for summary in external if summary.has_unmeasured_tasks]
    if unmeasured or any(seen.in_flight or seen.waiting or seen.delayed for seen in readings):
        for name, seen in zip(names, readings, strict=True):
            meter.summarize(*name, seen)
        clock.sleep(max([MEASURE_SECONDS, *(summary.renewal_seconds for summary in unmeasured)]))
        readings = [queues.open(name).inspect() for name in names]
        external = external_queues.read()
    rows = [
        (meter.summarize(*name, seen, queues.count_ended(name)), seen.running)
        for name, seen in zip(names, readings, strict=True)
    ]
    if as_json:
        described = [asdict(summary) | {"running_jobs": list(map(asdict, running))} for summary, running in rows]
        described += [summary.to_json() | {"running_jobs": []} for summary in external]
        print_safe(json.dumps({"queues": described}, indent=2))
    elif rows or external:
        sections = [format_summaries([summary for summary, _ in rows], external)]
        sections += filter(None, (format_states(summary) for summary, _ in rows))
        sections += filter(None, map(format_backlog_details, external))
        sections += [format_running(summary, running) for summary, running in rows if running]
        print_safe("\n\n".join(sections))
    else:
        print_safe(queues.describe_none())
    problems = [one_line(f"trimtab: {summary.problem}") for summary in external if summary.problem]
    warnings = [one_line(f"{summary.policy}: warning: {text}") for summary in external for text in summary.warnings]
    for line in (*warnings, *problems):
        print_safe(line, sys.stderr)
    return 1 if problems else 0


def _watch(queues: Queues, names: list[QueueName], clock: Clock, *, as_json: bool) -> None:
    """Print each queue's progress until interrupted: redrawn on a terminal, and otherwise line by line."""
    meter = QueueMeter()
    ended_before: dict[tuple[str, str], int] = {}
    is_terminal = sys.stdout.isatty() and not as_json
    external_queues = queues.find_external(clock)
    for number in itertools.count(1):
        external = external_queues.read()
        summaries: list[QueueSummary] = []
        problem = None
        try:
            if number % ROUNDS_PER_SCAN == 0:
                names = queues.find()
            summaries = [
                meter.summarize(*name, queues.open(name).inspect(), queues.count_ended(name))
                for name in names
                if not (external and queues.is_replaced(name))
            ]
        except (QueueError, DependencyError) as error:
            problem = f"trimtab: {one_line(str(error))}; trying again"
        lines = []
        for summary in summaries:
            key = (summary.policy, summary.queue)
            ended_before[key] = min(ended_before.get(key, summary.ended), summary.ended)  # Redis may have been reset
            columns = shutil.get_terminal_size().columns if is_terminal else None
            lines.append(format_progress(summary, summary.ended - ended_before[key], columns))
        lines += map(format_external_progress, external)
        if is_terminal:
            sys.stdout.write("\x1b[H\x1b[2J")
        if problem is not None:
            print_safe(problem, sys.stderr)
        elif as_json:
            print_safe(json.dumps({"queues": [*map(asdict, summaries), *(summary.to_json() for summary in external)]}))
        else:
            print_safe("\n".join(lines) or queues.describe_none())
        sys.stdout.flush()
        clock.sleep(WATCH_SECONDS)
