"""Summarize outcomes by group, and compare them with those of another controller on the same scenes."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from math import log, nan, sqrt
from statistics import fmean, median, stdev

from lab.simulations.limit.scenes import LimitScene
from lab.simulations.limit.verdict import Outcome

type Row = dict[str, object]


def summarize(outcomes: Sequence[Outcome]) -> Iterator[str]:
    """Yield a table of the groups, and the scenes that gain dead letters."""
    yield from _format_table({name: _summarize_group(group) for name, group in _group(outcomes).items()})
    for client, name in (("workers", "with"), ("bullmq", "without")):
        if group := [each for each in outcomes if each.scene.client == client]:
            seeds = [each.scene.seed for each in group if each.gains_dead_letters]
            unclear = sum(each.controlled.dead_letters > each.fixed.dead_letters for each in group) - len(seeds)
            gains = f"{len(seeds)} of {len(group)} scenes gain dead letters {seeds}"
            yield f"{name} the queue's counters, {gains}, and {unclear} more within the noise"


def compare(outcomes: Sequence[Outcome], reference: Mapping[LimitScene, Outcome]) -> Iterator[str]:
    """Yield the reference's summary of the common scenes, and the paired differences from it."""
    common = [each for each in outcomes if each.scene in reference]
    yield f"\nthe reference has {len(common)} of these {len(outcomes)} scenes"
    if common:
        yield from summarize([reference[each.scene] for each in common])
        yield "\nbeside the reference, as a mean and its standard error"
        yield from _format_table({name: _compare_group(group, reference) for name, group in _group(common).items()})


def _group(outcomes: Sequence[Outcome]) -> dict[str, list[Outcome]]:
    groups = defaultdict[str, list[Outcome]](list)
    for outcome in outcomes:
        scene = outcome.scene
        mode = "adaptive" if scene.is_adaptive else "plain"
        names = [scene.family, f"{scene.family}, {mode}", "total", f"total, {mode}"]
        if scene.token_seconds:
            names.append("llm, targets stated" if scene.states_slo else "llm, targets assumed")
        if scene.client == "bullmq":
            names.append(f"{scene.family}, without counters")
        for name in names:
            groups[name].append(outcome)
    has_one_family = len({each.scene.family for each in outcomes}) == 1
    return {name: groups[name] for name in sorted(groups) if not (has_one_family and name.startswith("total"))}


def _has_target(scene: LimitScene) -> bool:
    return scene.states_slo or bool(scene.token_seconds)


def _summarize_group(outcomes: list[Outcome]) -> Row:
    backlogs = [each for each in outcomes if not each.scene.rps]
    targeted = [each for each in outcomes if _has_target(each.scene)]
    changes = [each.controlled.changes_per_hour(0.0, each.scene.seconds) for each in outcomes]
    late_changes = [each.controlled.changes_per_hour(each.scene.seconds / 2, each.scene.seconds) for each in outcomes]
    row: Row = {
        "scenes": len(outcomes),
        "harmed": sum(bool(each.harm) for each in outcomes),
        "helped": sum(each.is_helped for each in outcomes),
        "near": f"{sum(each.is_near for each in backlogs)}/{len(backlogs)}",
        "SLOs met": f"{sum(each.meets_slo for each in outcomes)}/{sum(each.is_attainable for each in outcomes)}",
        "in SLO": _format_share([each.controlled.slo_share for each in targeted]),
        "if fixed": _format_share([each.fixed.slo_share for each in targeted]),
        "changes/h": f"{fmean(changes):.1f}",
        "2nd half": f"{fmean(late_changes):.1f}",
        "its median": f"{median(late_changes):.1f}",
    }
    if all(each.scene.max_replicas for each in outcomes):
        row["hours"] = f"{fmean(each.controlled.replica_hours for each in outcomes):.2f}"
        row["hours if fixed"] = f"{fmean(each.fixed.replica_hours for each in outcomes):.2f}"
        row["misses"] = _format_share([1.0 - each.controlled.on_time_share for each in targeted])
    return row


def _compare_group(outcomes: list[Outcome], reference: Mapping[LimitScene, Outcome]) -> Row:
    runs = [(each, each.controlled, reference[each.scene].controlled) for each in outcomes]
    targeted = [(new, old) for each, new, old in runs if _has_target(each.scene)]
    row: Row = {
        "worse": sum(bool(each.find_harm(new, old)) for each, new, old in runs),
        "better": sum(bool(each.find_harm(old, new)) and not each.find_harm(new, old) for each, new, old in runs),
        "in SLO, points": _format_change([new.slo_share - old.slo_share for new, old in targeted]),
        "throughput, %": _format_change([log(new.rps / old.rps) for _, new, old in runs]),
    }
    if all(each.scene.max_replicas for each in outcomes):
        row["hours, %"] = _format_change([log(new.replica_hours / old.replica_hours) for _, new, old in runs])
        row["misses, points"] = _format_change([old.on_time_share - new.on_time_share for new, old in targeted])
    return row


def _format_share(shares: list[float]) -> str:
    return f"{fmean(shares):.1%}" if shares else "-"


def _format_change(differences: list[float]) -> str:
    error = stdev(differences) / sqrt(len(differences)) if len(differences) > 1 else nan
    return f"{100 * fmean(differences):+.2f} ± {100 * error:.2f}" if differences else "-"


def _format_table(rows: dict[str, Row]) -> Iterator[str]:
    header: Row = {column: column for row in rows.values() for column in row}
    rows = {"": header, **rows}
    widths = {column: max(len(str(row.get(column, ""))) for row in rows.values()) for column in header}
    for name, row in rows.items():
        cells = (str(row.get(column, "")).rjust(width) for column, width in widths.items())
        yield "  ".join((name.ljust(max(map(len, rows))), *cells))
