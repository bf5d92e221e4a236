"""Selection of the policies to backtest, of their SLOs, and of the source of their histories."""

import gzip
import sys
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from importlib.resources import files
from pathlib import Path
from tempfile import TemporaryDirectory

from trimtab_common.errors import ConfigError
from trimtab_common.policy.default_folder import INIT_FOLDER
from trimtab_common.policy.load import LoadedPolicy
from trimtab_common.policy.slo_option import parse_slo
from trimtab_common.policy.store import PolicyStore
from trimtab_common.settings import Settings
from trimtab_common.terminal import print_safe
from trimtab_controller.commands.replay.discovery import GENERATED_FILE, discover_policies
from trimtab_controller.commands.replay.history_file import HistoryFile, fetch_histories
from trimtab_controller.commands.replay.options import ReplayOptions
from trimtab_controller.commands.replay.report import SloSource
from trimtab_controller.commands.replay.slo_option import LATENCY_OBJECTIVES, with_objectives
from trimtab_controller.commands.replay.workers import BacktestInput
from trimtab_controller.commands.time_args import parse_time
from trimtab_controller.model.metric_history import MINUTE

DEFAULT_SINCE = "10d"
"""The default backtest period, which matches the usual retention of Prometheus."""
EXAMPLE_HISTORY = "example.jsonl.gz"
"""The bundled history, in the format of `--save`. `make simulate ARGS=replay-example` generates it."""
GENERATED_WITH_SLO_FILE = "(generated, with --slo)"


@dataclass(frozen=True, slots=True)
class Selection:
    """The policies to backtest by key, the origin of their SLOs, and their histories, which load lazily.

    Args:
        known: the keys of all services that could have been chosen.
        namespaces: those to which the choice was restricted; empty for all.
        stopped: the keys of the discovered services that no longer run, which `init` would not find.
    """

    policies: Mapping[str, LoadedPolicy]
    slo_sources: Mapping[str, SloSource]
    histories: Iterable[BacktestInput]
    store: HistoryFile
    known: Collection[str]
    namespaces: Sequence[str]
    stopped: Collection[str]


def select(settings: Settings, names: Sequence[str], options: ReplayOptions, now: datetime) -> Selection:
    """Choose the policies from a folder, a saved history or discovery, and prepare to read their histories.

    Raises:
        TrimtabError: an option, policy or file is invalid, or Prometheus is unavailable.
    """
    _reject_conflicting_options(options)
    objectives = parse_slo(options.slo)
    namespaces = [name.lower() for value in options.namespace for name in value.replace(",", " ").split()]
    begins, ends = _parse_period(options, now)
    store = _open_store(options)
    is_offline = options.example or options.from_file is not None
    written = {item.policy.key: item for item in _load_policy_folder(options)}
    stopped = set[str]()
    if is_offline:
        known = store.policies | {key: item for key, item in written.items() if key in store.policies}
    elif written:
        known = written
    else:
        known, stopped = discover_policies(settings, namespaces, begins, ends)
    keys = _select_keys(_keys_in_namespaces(known, namespaces), names)
    slo_sources = {key: _slo_source(known[key], objectives) for key in keys}
    policies = {key: _with_given_slo(known[key], objectives) for key in keys}
    if is_offline:
        _reject_other_quantiles(policies, store)
        since = begins if options.since else 0
        until = ends if options.until else sys.maxsize
        histories = store.recalled([one.policy for one in policies.values()], since, until)
    else:
        histories = fetch_histories(settings, policies.values(), store, begins, ends)
    return Selection(policies, slo_sources, histories, store, known.keys(), namespaces, stopped)


def _reject_conflicting_options(options: ReplayOptions) -> None:
    """Raise `ConfigError` if more than one source of the history is given, or the example is to be written to."""
    sources = {"--save": options.save, "--from-file": options.from_file, "--example": options.example}
    given = [flag for flag, value in sources.items() if value]
    if len(given) > 1:
        raise ConfigError(f"{' and '.join(given)} cannot be used together")
    if options.example and options.write:
        raise ConfigError("--example and --write cannot be used together; use --suggest")


def _parse_period(options: ReplayOptions, now: datetime) -> tuple[int, int]:
    """Parse `--since` and `--until` into Unix times, rounded down to whole minutes."""
    since = options.since or DEFAULT_SINCE
    ends = now.timestamp() if options.until is None else parse_time(options.until, now, flag="--until")
    begins = parse_time(since, now, flag="--since")
    if begins // MINUTE >= ends // MINUTE:
        raise ConfigError(f"--since {since} is not before --until {options.until or 'now'}")
    return int(begins) // MINUTE * MINUTE, int(ends) // MINUTE * MINUTE


def _open_store(options: ReplayOptions) -> HistoryFile:
    """Open the bundled example, the file to read, or the file to save to, if any."""
    if options.example:
        with TemporaryDirectory() as folder:
            path = Path(folder, "example.jsonl")
            path.write_bytes(gzip.decompress(files(__package__).joinpath(EXAMPLE_HISTORY).read_bytes()))
            return HistoryFile(path, must_exist=True)
    name = options.from_file or options.save
    return HistoryFile(Path(name) if name else None, must_exist=options.from_file is not None)


def _load_policy_folder(options: ReplayOptions) -> tuple[LoadedPolicy, ...]:
    """Load the policies in the given folder, or in `init`'s default folder if it exists; print any errors."""
    folder = Path(options.policy_folder or INIT_FOLDER)
    if not options.policy_folder and (options.example or not folder.is_dir()):
        return ()
    policy_set = PolicyStore(folder).load()
    for line in (*policy_set.warnings, *policy_set.faults):
        print_safe(str(line), sys.stderr)
    return policy_set.loaded


def _keys_in_namespaces(known: Collection[str], namespaces: Sequence[str]) -> list[str]:
    """Return the policy keys in the namespaces, or all keys without any; raise if that leaves none."""
    keys = [key for key in known if not namespaces or key.partition("/")[0] in namespaces]
    if known and not keys:
        others = ", ".join(sorted({key.partition("/")[0] for key in known}))
        raise ConfigError(f"no policy is in namespace {' or '.join(namespaces)}; there are some in {others}")
    return keys


def _select_keys(known: Collection[str], names: Sequence[str]) -> list[str]:
    """Resolve policy names to keys, or return all keys if none is given; raise if one is unknown or ambiguous."""
    keys = []
    for name in names:
        matches = [key for key in known if name in (key, key.partition("/")[2])]
        if not matches:
            raise ConfigError(f"{name}: no such policy; known are {', '.join(known) or 'none'}")
        if len(matches) > 1:
            raise ConfigError(f"{name}: which one? {', '.join(matches)}")
        keys += matches
    return list(dict.fromkeys(keys)) if names else [*known]


def _slo_source(item: LoadedPolicy, objectives: Mapping[str, str]) -> SloSource:
    """Return where a policy's latency targets come from."""
    if objectives.keys() & LATENCY_OBJECTIVES or item.file == GENERATED_WITH_SLO_FILE:
        return SloSource.FLAG
    if item.file == GENERATED_FILE:
        return SloSource.HISTORY
    return SloSource.POLICY if item.policy.spec.slo.sets_latency_target else SloSource.DEFAULT


def _with_given_slo(item: LoadedPolicy, objectives: Mapping[str, str]) -> LoadedPolicy:
    """Apply `--slo` to a policy, and to its source, so that a saved history reproduces the report."""
    if item.file == GENERATED_FILE and objectives.keys() & LATENCY_OBJECTIVES:
        item = replace(item, source=replace(item.source, file=GENERATED_WITH_SLO_FILE))
    return with_objectives(item, objectives) if objectives else item


def _reject_other_quantiles(policies: Mapping[str, LoadedPolicy], store: HistoryFile) -> None:
    """Raise `ConfigError` if an SLO needs another latency quantile than the saved history has."""
    for key, item in policies.items():
        saved = store.policies[key].policy.spec.slo.quantile
        if item.policy.spec.slo.quantile != saved:
            raise ConfigError(
                f"{key}: the saved history has only p{100.0 * saved:g} latencies; "
                "read it from Prometheus again for another quantile"
            )
