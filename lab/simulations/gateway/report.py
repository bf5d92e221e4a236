"""Summarizes verdicts as text. Every scene has the same weight, and ± is one standard error."""

import json
import math
from collections import Counter
from collections.abc import Iterator, Sequence
from statistics import fmean, stdev

from lab.simulations.gateway.verdict import Outcome, Verdict, find_deficits

MAX_LISTED_SEEDS = 12


def summarize(verdicts: Sequence[Verdict]) -> Iterator[str]:
    """Yield the lines that compare a run with HAProxy."""
    count = len(verdicts)
    harmed = sum(bool(each.harms) for each in verdicts)
    ahead = sum(each.is_ahead for each in verdicts)
    harms = Counter(harm for each in verdicts for harm in each.harms)
    yield f"{count} scenes in {sum(each.cpu_seconds for each in verdicts):.0f} s of CPU time"
    yield f"  harmed         {harmed} ({harmed / count:.1%}) {dict(harms.most_common())}"
    yield f"  clearly ahead  {ahead} ({ahead / count:.1%})"
    if combined := sum(each.ours.combined for each in verdicts):
        yield f"  combined       {combined} requests and jobs"
    yield from _describe_pairs([(each.ours, each.baseline) for each in verdicts])


def compare(verdicts: Sequence[Verdict], reference: Sequence[Verdict]) -> Iterator[str]:
    """Yield the lines that compare two runs on the scenes that both have played."""
    by_scene = {each.scene: each for each in reference}
    pairs = [(each, by_scene[each.scene]) for each in verdicts if each.scene in by_scene]
    yield f"paired with the reference on {len(pairs)} scenes, of which {sum(new != old for new, old in pairs)} differ"
    harmed = sum(bool(new.harms) for new, _ in pairs)
    better = [new.scene.seed for new, old in pairs if find_deficits(new.scene, old.ours, new.ours)]
    worse = [new.scene.seed for new, old in pairs if find_deficits(new.scene, new.ours, old.ours)]
    yield f"  harmed         {harmed} against {sum(bool(old.harms) for _, old in pairs)}"
    yield f"  clearly better {len(better)} {better[:MAX_LISTED_SEEDS]}"
    yield f"  clearly worse  {len(worse)} {worse[:MAX_LISTED_SEEDS]}"
    yield from _describe_pairs([(new.ours, old.ours) for new, old in pairs])


def describe_harm(verdict: Verdict) -> str:
    """Return one line with a scene's harms, and each figure as ours/HAProxy's."""
    ours = verdict.ours
    theirs = verdict.baseline
    return (
        f"{','.join(verdict.harms)}: lost {ours.lost}/{theirs.lost},"
        f" mean {ours.mean_seconds:.3g}/{theirs.mean_seconds:.3g},"
        f" p99 {ours.p99_seconds:.3g}/{theirs.p99_seconds:.3g} {json.dumps(verdict.scene.features)}"
    )


def _describe_pairs(pairs: Sequence[tuple[Outcome, Outcome]]) -> Iterator[str]:
    pairs = [(ours, theirs) for ours, theirs in pairs if ours.valid and theirs.valid]
    if not pairs:
        return
    points, error = _estimate([100 * (ours.lost_share - theirs.lost_share) for ours, theirs in pairs])
    our_share, their_share = (fmean(each.lost_share for each in side) for side in zip(*pairs, strict=True))
    yield f"  lost           {our_share:.2%} against {their_share:.2%}: {points:+.2f} ± {error:.2f} points"
    for label, name in (("mean latency", "mean_seconds"), ("p99 latency", "p99_seconds"), ("job throughput", "served")):
        values = ((getattr(ours, name), getattr(theirs, name)) for ours, theirs in pairs)
        if logarithms := [math.log(ours / theirs) for ours, theirs in values if ours and theirs]:
            mean, error = _estimate(logarithms)
            yield f"  {label:<15}{math.exp(mean):.3f} ± {math.exp(mean) * error:.3f} times"


def _estimate(values: Sequence[float]) -> tuple[float, float]:
    """Return the mean and its standard error."""
    error = stdev(values) / math.sqrt(len(values)) if len(values) > 1 else math.nan
    return fmean(values), error
