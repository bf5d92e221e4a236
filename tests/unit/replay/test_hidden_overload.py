"""A history in which all workers were busy limits the capacity, although its latency stays flat."""

import json
from math import nan, pi, sin

import pytest
from support.worker_fleet import BEGINS, WorkerFleet

from trimtab_common.policy.schema import LoadPolicy
from trimtab_controller.commands.replay.history_file import HistoryFile
from trimtab_controller.model.metric_history import Column, MetricHistory
from trimtab_controller.replay.backtest import run_backtest
from trimtab_controller.replay.capacity_fit import fit_capacity
from trimtab_controller.replay.hidden_overload import find_full_minutes
from trimtab_controller.replay.timeline import build_timeline
from trimtab_controller.warm_start.seed import seed_state

REPLICAS = 4
SECONDS = 0.5
MAX_RPS = 1.0 / SECONDS


def policy(latency=3.0, **signals):
    spec = {
        "instances": {"selector": {"service": "svc"}},
        "signals": {"preset": "fastapi", **signals},
        "slo": {"latency": f"{latency}s"},
        "scaling": {"scaleTargetRef": {"name": "svc"}, "minReplicas": 1, "maxReplicas": 20},
    }
    metadata = {"name": "svc", "namespace": "models"}
    return LoadPolicy.model_validate(
        {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": metadata, "spec": spec}
    )


def minutes(count, in_flight, *, seconds=SECONDS, serving=REPLICAS, running=REPLICAS, **columns):
    """Return equal minutes with this mean in flight on each replica that answers."""
    row = {
        Column.RUNNING: running,
        Column.SERVING: serving,
        Column.RATE: serving * in_flight / seconds,
        Column.IN_FLIGHT: serving * in_flight,
        Column.MEAN: seconds,
        Column.QUANTILE: 1.4 * seconds,
    }
    return [row | {Column[name]: value for name, value in columns.items()}] * count


def history(*periods):
    rows = [row for period in periods for row in period]
    columns = {column: [row.get(column, nan) for row in rows] for column in Column}
    return MetricHistory("models/svc", BEGINS, {key: values for key, values in columns.items() if key in rows[0]})


CALM = minutes(15, 0.6)
FULL = minutes(12, 1.0)
NEARLY_FULL = minutes(4, 0.93)
SILENCE = minutes(6, nan, seconds=nan, serving=nan)


@pytest.mark.parametrize(
    ("periods", "expected"),
    [
        pytest.param([CALM, FULL, CALM], range(15, 27), id="steady at one"),
        pytest.param([minutes(15, 2.0), minutes(12, 4.0)], range(15, 27), id="steady at two, then at four"),
        pytest.param([CALM, FULL[1:], CALM], (), id="too short"),
        pytest.param([FULL, minutes(12, 1.6)], (), id="a higher mean disproves the limit"),
        pytest.param([FULL, minutes(12, 1.1)], range(12), id="noise does not"),
        *(
            pytest.param([minutes(12, 1.0, **{column: 0.0})], (), id=f"with {column}")
            for column in ("WAITING", "OFFERED", "ANSWER", "TTFT")
        ),
        pytest.param([minutes(12, 1.0, IN_FLIGHT=nan)], (), id="no signal for requests in flight"),
        pytest.param([CALM, NEARLY_FULL, SILENCE, CALM], range(19, 25), id="scrapes time out"),
        pytest.param([CALM, SILENCE, NEARLY_FULL], range(15, 21), id="nearly full afterwards"),
        pytest.param([CALM, minutes(5, 0.99, IN_FLIGHT=nan), CALM], range(15, 20), id="bridged by counters"),
        pytest.param([CALM, minutes(4, 1.0, serving=3), SILENCE], range(15, 25), id="some scrapes fail first"),
        pytest.param([CALM, minutes(12, 1.5, serving=2)], range(15, 27), id="rates outlast the failed scrapes"),
        pytest.param([CALM, minutes(20, 0.95, serving=3), SILENCE], range(15, 41), id="some fail for a long time"),
        pytest.param([CALM, minutes(6, 0.95, serving=3)], (), id="one replica fails"),
        pytest.param([CALM, NEARLY_FULL, minutes(6, 0.95, running=8)], (), id="replicas are starting"),
        pytest.param([CALM, SILENCE, CALM], (), id="network fault with spare capacity"),
        pytest.param([minutes(30, 0.93), SILENCE], (), id="network fault at the usual load"),
        pytest.param([CALM, NEARLY_FULL[1:], SILENCE], (), id="network fault after a short peak"),
        pytest.param([minutes(15, 5.3), minutes(4, 5.6), SILENCE], (), id="network fault at a large mean"),
        pytest.param([minutes(15, 39.5), minutes(4, 39.9), SILENCE], (), id="network fault with many threads"),
        pytest.param([CALM, NEARLY_FULL, minutes(6, nan, serving=nan, running=nan)], (), id="Prometheus is down"),
        pytest.param([CALM, minutes(4, 3.0, seconds=2.0), SILENCE], (), id="the latency includes the wait"),
    ],
)
def test_the_minutes_with_full_workers_are_found(periods, expected):
    assert sorted(find_full_minutes(history(*periods), 1)) == list(expected)


def test_overlapping_windows_need_a_longer_period():
    assert not find_full_minutes(history(CALM, FULL * 3), 4)
    assert sorted(find_full_minutes(history(CALM, FULL * 4), 4)) == list(range(15, 63))


def test_a_measured_violation_is_left_as_it_is():
    timeline = build_timeline(history(minutes(12, 1.0, seconds=6.0)), policy().spec.slo)
    assert timeline.over == pytest.approx([2.8] * 12)
    assert timeline.full_rps() is None


@pytest.mark.parametrize(
    "periods",
    [[CALM, FULL, CALM], [CALM, FULL], [FULL], [CALM, NEARLY_FULL, SILENCE, CALM]],
    ids=["earlier overload", "ends in an overload", "always overloaded", "scrapes time out"],
)
def test_the_capacity_stays_below_what_full_workers_served(periods):
    past = history(*periods)
    seeded = seed_state(policy(), past).capacity
    fitted = fit_capacity(build_timeline(past, policy().spec.slo))
    assert 0.7 * MAX_RPS < seeded.capacity < 0.95 * MAX_RPS
    assert seeded.ceiling == seeded.capacity
    assert 0.6 * MAX_RPS < fitted.per_second < MAX_RPS
    assert fitted.reached


def test_the_warm_start_trusts_a_higher_throughput_of_later_cheaper_requests():
    past = history(FULL, minutes(30, 0.75, seconds=SECONDS / 2.0))
    assert seed_state(policy(), past).capacity.capacity == pytest.approx(3.0, rel=0.02)


@pytest.mark.parametrize(("signals", "counts"), [({}, True), ({"scrapeWait": None}, False)], ids=["default", "opt-out"])
def test_replay_notes_the_minutes_that_it_counts_as_violations(signals, counts):
    past = history(CALM, FULL)
    result = run_backtest(policy(**signals), past)
    assert result.runs["ran"].minutes_over == (12 if counts else 0)
    assert any("in 12 of the minutes, the mean in flight stayed at 1" in note for note in result.notes) is counts
    assert (seed_state(policy(**signals), past).capacity.capacity < MAX_RPS) is counts


@pytest.mark.parametrize(("is_stated", "window_minutes"), [(True, 2), (False, 4)], ids=["new", "earlier release"])
def test_a_saved_history_keeps_its_rate_window(tmp_path, is_stated, window_minutes):
    path = tmp_path / "history"
    HistoryFile(path).add("mark", history(CALM), window_minutes=2)
    line = json.loads(path.read_text())
    path.write_text(json.dumps({key: value for key, value in line.items() if is_stated or key != "window"}))
    (inputs,) = HistoryFile(path, must_exist=True).recalled([policy()], BEGINS, BEGINS + 3600)
    assert inputs.window_minutes == window_minutes


@pytest.mark.slow
@pytest.mark.parametrize("blocks_scrapes", [False, True], ids=["separate port", "scrapes time out"])
@pytest.mark.parametrize("workers", [1, 2, 4])
def test_a_noisy_overload_gives_a_capacity_that_the_replicas_can_serve(workers, blocks_scrapes):
    fleet = WorkerFleet(replicas=3, workers=workers, seconds=1.0 * workers, blocks_scrapes=blocks_scrapes)
    past = fleet.history(lambda minute: workers * (0.5 + 0.8 * sin(pi * minute / 125)), 120)
    given = policy(latency=6.0 * fleet.seconds)
    fitted = fit_capacity(build_timeline(past, given.spec.slo))
    assert 0.7 * fleet.max_rps < seed_state(given, past).capacity.capacity < fleet.max_rps
    assert 0.7 * fleet.max_rps < fitted.per_second < fleet.max_rps
    assert fitted.reached


@pytest.mark.slow
@pytest.mark.parametrize("scrape_seconds", [15, 60])
@pytest.mark.parametrize(("replicas", "mean"), [(1, 1.0), (1, 2.0), (7, 1.0), (2, 8.0)])
def test_random_arrivals_at_a_whole_mean_are_no_overload(replicas, mean, scrape_seconds):
    fleet = WorkerFleet(replicas, workers=100, seconds=2.0, scrape_seconds=scrape_seconds)
    assert not find_full_minutes(fleet.history(lambda _: mean, 240), fleet.window_minutes)
