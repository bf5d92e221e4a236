"""Play random scenes through the controller and the readers of its weights."""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from statistics import fmean, geometric_mean, median

from lab.process import LabError
from lab.simulations.ranking.player import play
from lab.simulations.ranking.scenes import draw_scene
from lab.simulations.ranking.verdict import RankingVerdict, judge
from lab.simulations.runner import is_single_scene, make_parser, run_all, select_seeds
from trimtab_controller.model.plan import Plan

MAX_HARMED_SHARE = 0.03
FAR_OFF_RATIO = 2.0
GROUPING_FIELDS = ("kind", "usage", "event", "reader")


def main(argv: list[str]) -> int:
    """Print the harmed scenes and a summary. Return 1 if too many are harmed."""
    options = make_parser("ranking", __doc__).parse_args(argv)
    seeds = select_seeds(options)
    if is_single_scene(options):
        play(draw_scene(seeds[0]), "controller", _print_ranking)
    reference = _read(options.reference, seeds) if options.reference else {}
    verdicts = []
    for verdict in run_all(_judge_task, [(seed, reference.get(seed)) for seed in seeds], options):
        verdicts.append(verdict)
        if verdict.is_harmed or verdict.ratio_to_equal > FAR_OFF_RATIO or is_single_scene(options):
            print(verdict.describe(), flush=True)
    if is_single_scene(options):
        return 0
    print(*summarize(verdicts, reference), sep="\n")
    return int(fmean(each.is_harmed for each in verdicts) > MAX_HARMED_SHARE)


def _judge_task(task: tuple[int, RankingVerdict | None]) -> RankingVerdict:
    seed, reference = task
    return judge(draw_scene(seed), reference)


def _print_ranking(plan: Plan) -> None:
    rows = sorted((plan.publish and plan.publish.endpoints) or (), key=lambda row: int(row.instance))
    print(f"{plan.at:6.0f} s", *(f"{row.weight:.2f} ({row.why})" for row in rows), sep=" | ")


def _read(path: Path, seeds: range) -> dict[int, RankingVerdict]:
    try:
        verdicts = map(RankingVerdict.from_json, path.read_text(encoding="utf-8").splitlines())
        by_seed = {verdict.scene.seed: verdict for verdict in verdicts}
        return {seed: by_seed[seed] for seed in seeds}
    except (ValueError, KeyError, TypeError) as error:
        raise LabError(f"{path} was not written by `ranking --out` for these seeds: {error!r}") from error


def summarize(verdicts: Sequence[RankingVerdict], reference: Mapping[int, RankingVerdict]) -> Iterator[str]:
    """Yield a line for each group of scenes, and for all of them."""
    for field in GROUPING_FIELDS:
        for value in sorted({getattr(each.scene, field) for each in verdicts}):
            group = [each for each in verdicts if getattr(each.scene, field) == value]
            yield _summarize_group(f"{field} {value}", group, reference)
    yield _summarize_group("all", verdicts, reference)
    if reference:
        yield _summarize_group("the reference", list(reference.values()), {})
    if logged := [each.ours.logged_share for each in verdicts if each.scene.event == "none"]:
        yield f"Steady fleets log a change of weights in {fmean(logged):.1%} of evaluations, at most {max(logged):.1%}."


def _summarize_group(name: str, group: Sequence[RankingVerdict], reference: Mapping[int, RankingVerdict]) -> str:
    harmed = [each.ratio_to_equal for each in group if each.is_harmed]
    to_true = [each.ratio_to_true for each in group]
    line = f"{name:19}{len(group):4} scenes: {len(harmed)} harmed"
    if harmed:
        line += f" (worst {max(harmed):.2f})"
    line += f", {sum(each.is_starved for each in group)} starved"
    line += f", {sum(each.is_ahead for each in group)} ahead, {fmean(e.ours.failed_share for e in group):.2%} failed; "
    line += f"median {median(to_true):.2f} of the true speeds, {sum(r > FAR_OFF_RATIO for r in to_true)} over twice"
    if reference:
        ratios = [each.ours.mean_seconds / reference[each.scene.seed].ours.mean_seconds for each in group]
        line += f"; mean {fmean(ratios):.3f} of the reference (geometric {geometric_mean(ratios):.3f})"
    return line
