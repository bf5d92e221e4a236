"""Pool each client's runs over their seeds, and compare the ranking's readers with their opponents."""

from collections.abc import Sequence
from statistics import fmean, quantiles

from bench.real_models.ranking.clients import CLIENTS, OPPONENTS
from bench.real_models.ranking.runs import RankingRun, Response
from bench.real_models.ranking.scenes import SCENES
from bench.real_models.runs import mean_or_none
from bench.real_models.summary import estimate_ratio
from lab.simulations.report import Cell, Report, text

MAX_LATENCY_RATIO = 1.1


def describe_ranking_run(run: RankingRun) -> str:
    figures = [f"{name}={text(value)}" for name, value in _pool([run]).items()]
    return " ".join([f"{run.workload} seed {run.seed} {run.client:15}", *figures])


def summarize_rankings(report: Report, runs: Sequence[RankingRun]) -> None:
    """Add a row for each workload and client, and a verdict for each opponent."""
    for workload in dict.fromkeys(run.workload for run in runs):
        by_client = {
            client: [run for run in runs if (run.workload, run.client) == (workload, client)] for client in CLIENTS
        }
        for client, client_runs in by_client.items():
            report.row(workload=workload, client=client, seeds=len(client_runs), **_pool(client_runs))
            for opponent in OPPONENTS.get(client, ()):
                pairs = list(zip(client_runs, by_client[opponent], strict=True))
                _compare(report, f"{workload}, {client} against {opponent}", pairs)


def _compare(report: Report, name: str, pairs: Sequence[tuple[RankingRun, RankingRun]]) -> None:
    extra_failures = sum(max(_count_failures(own) - _count_failures(other), 0) for own, other in pairs)
    report.check(f"{name}, extra failures", extra_failures, "0", extra_failures == 0)
    latencies = [(_list_latencies(own), _list_latencies(other)) for own, other in pairs]
    ratio = estimate_ratio([(fmean(own), fmean(other)) for own, other in latencies if own and other])
    figure = text(ratio.value)
    if ratio.standard_error is not None:
        figure += f" ± {ratio.standard_error:.2g}"
    is_met = ratio.value is not None and ratio.value <= MAX_LATENCY_RATIO
    report.goal(f"{name}, latency ratio", figure, f"<= {MAX_LATENCY_RATIO}", is_met)


def _pool(runs: Sequence[RankingRun]) -> dict[str, Cell]:
    responses = [response for run in runs for response in _list_measured(run)]
    latencies = [seconds for run in runs for seconds in _list_latencies(run)]
    weights = [weight for run in runs for weight in _list_weights(run)]
    return {
        "requests": len(responses),
        "failed": sum(map(_count_failures, runs)),
        "latency_s": mean_or_none(latencies),
        "p95_s": quantiles(latencies, n=20, method="inclusive")[-1] if len(latencies) > 1 else None,
        "first_share": mean_or_none(response.server == 0 for response in responses),
        "min_weight": min(weights, default=None),
        "max_weight": max(weights, default=None),
    }


def _list_measured(run: RankingRun) -> list[Response]:
    start_seconds = SCENES[run.workload].warm_up_seconds
    return [response for response in run.responses if response.sent_at_seconds >= start_seconds]


def _list_weights(run: RankingRun) -> list[float]:
    start_seconds = SCENES[run.workload].warm_up_seconds
    return [weight for ranking in run.rankings if ranking.at_seconds >= start_seconds for weight in ranking.weights]


def _list_latencies(run: RankingRun) -> list[float]:
    return [response.latency_seconds for response in _list_measured(run) if not response.failure]


def _count_failures(run: RankingRun) -> int:
    return sum(bool(response.failure) for response in _list_measured(run))
