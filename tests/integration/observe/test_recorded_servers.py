"""What Trimtab reads from recordings of real servers, against what their clients measured. See `lab/recordings/`."""

from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from functools import cache
from itertools import product
from statistics import fmean
from typing import NamedTuple

import pytest
from support.collector import underscores_with_total, with_total
from support.eventually import PATIENCE_SECONDS
from support.recorded_servers import replay

from lab.recordings.load import State
from lab.recordings.recording import FOLDER, WINDOW_SECONDS, load_recording, recording_path
from lab.recordings.server import Reading, Remedy
from lab.recordings.servers import find_servers
from trimtab._clock import SYSTEM_CLOCK
from trimtab_common.deadline import Deadline
from trimtab_common.policy.base import Slo
from trimtab_common.policy.presets import load_preset
from trimtab_common.settings import Settings
from trimtab_common.signals import TOTAL_SIGNALS, Signal
from trimtab_controller.decide.replicas.measure.load import measure_load
from trimtab_controller.decide.replicas.methods.capacity.latency_slope import read_slope, record_totals
from trimtab_controller.decide.socket_wait import is_silent, warn_scrape_timeouts
from trimtab_controller.decide.view import build_view
from trimtab_controller.model.state import PolicyState
from trimtab_controller.observe.observer import Observer

pytestmark = pytest.mark.integration

NOW = int(SYSTEM_CLOCK.time()) // 60 * 60
"""On a whole minute, so that the steps of subqueries meet the same scrapes in every run."""
SERVERS = find_servers()
CASES = [(name, state) for name in SERVERS for state in State]
BLIND_SPOTS = [(name, spot) for name, server in SERVERS.items() for spot in server.blind_spots]
MAX_TOTAL_BYTES = 3_000_000


class Pipeline(NamedTuple):
    """How metrics reach the store: under which names, and how many seconds late."""

    rename: Callable[[str], str] = str
    lag_seconds: int = 0


DIRECT = Pipeline()
PIPELINES = {
    "collector": Pipeline(with_total),
    "collector without colons": Pipeline(underscores_with_total),
    "late store": Pipeline(lag_seconds=30),
}


class Tolerance(NamedTuple):
    """A reading is right if it is within this factor of the truth, or within this distance."""

    factor: float
    distance: float


TOLERANCES = {
    Signal.RATE: Tolerance(1.15, 0.0),
    Signal.LATENCY: Tolerance(1.25, 0.03),  # a client also times its connection, and the server's HTTP parser
    Signal.LATENCY_QUANTILE: Tolerance(2.5, 0.03),  # only as exact as its bucket, such as 2 to 5 s
    Signal.ERRORS: Tolerance(1.0, 0.03),
    Signal.IN_FLIGHT: Tolerance(1.25, 0.1),
}


def compare(signal, value, truth):
    """Return how a value differs from the truth, or None if it is right."""
    if value is None:
        return Reading.ABSENT
    factor, distance = TOLERANCES[signal]
    if truth / factor <= value <= truth * factor or abs(value - truth) <= distance:
        return None
    return Reading.LOW if value < truth else Reading.HIGH


def expected_readings(name, state):
    spots = [spot for spot in SERVERS[name].blind_spots if state in spot.states]
    return dict.fromkeys(TOLERANCES) | {signal: spot.reading for spot in spots for signal in spot.signals}


def states_with(remedy):
    return [(name, state) for name, spot in BLIND_SPOTS if spot.remedy is remedy for state in spot.states]


@pytest.fixture(scope="module")
def view_of(backfilled_prometheus, policy):
    """Return a function that replays a recording, and returns the controller's view some seconds before its end."""
    url = backfilled_prometheus("", "--web.enable-remote-write-receiver")
    settings = Settings(prometheus_url=url, prometheus_timeout_seconds=PATIENCE_SECONDS)

    @cache
    def store(name, state, pipeline):
        job = f"{name}-{state}-{pipeline.rename.__name__}-{pipeline.lag_seconds}".replace("_", "-")
        recording = load_recording(name, state)
        renamed = [
            (labels | {"__name__": pipeline.rename(labels["__name__"])}, values) for labels, values in recording.series
        ]
        replay(url, replace(recording, series=renamed), {"job": job, "instance": "server:8000"}, NOW - 1)
        return job

    @cache
    def observe(name, state, pipeline=DIRECT, *, seconds_before=0):
        server = SERVERS[name]
        job = store(name, state, pipeline)
        at = NOW + pipeline.lag_seconds - seconds_before
        rules = policy(
            job,
            selector={"job": job, **server.selector},
            key=server.key,
            endpoint=f"http://{{{server.key}}}",
            signals={"preset": server.preset, "window": f"{WINDOW_SECONDS}s"},
            slo={"latency": "30s"},
            scaling={"scaleTargetRef": {"name": job}},
        )
        with closing(Observer(settings, kube=None, redis=None)) as observer:
            snapshot = observer.observe([rules], at, Deadline.after(PATIENCE_SECONDS))
        return build_view(rules, snapshot.services[rules.key], PolicyState())

    return observe


@pytest.mark.parametrize(("name", "state"), CASES)
def test_each_signal_matches_the_clients_except_in_a_known_blind_spot(view_of, name, state):
    (instance,) = view_of(name, state).service.instances
    expected = expected_readings(name, state)
    wrong = [
        f"{signal} is {truth:.3g}, and reads {instance.fresh_value(signal)}; expected {expected[signal] or 'a match'}"
        for signal, truth in load_recording(name, state).truth().items()
        if compare(signal, instance.fresh_value(signal), truth) is not expected[signal]
    ]
    assert not wrong, "\n".join(wrong)


def stored_names(name, pipeline):
    series = (series for state in State for series in load_recording(name, state).series)
    return frozenset(pipeline.rename(labels["__name__"]) for labels, _ in series)


def readings_of(view):
    (instance,) = view.service.instances
    signals = {str(signal): instance.fresh_value(signal) for signal in Signal}
    fleet = {f"fleet's {signal}": value for signal, value in view.service.fleet_quantiles.items()}
    totals = {str(signal): instance.optional_signals.get(signal) for signal in TOTAL_SIGNALS}
    return signals | totals | fleet | {"latency with waits": view.level.latency}


@pytest.mark.parametrize("name", SERVERS)
def test_a_pipeline_changes_no_reading(view_of, name):
    # Pipelines that store the same names at the same time are replayed once.
    distinct = {(stored_names(name, each), each.lag_seconds): title for title, each in PIPELINES.items()}
    distinct.pop((stored_names(name, DIRECT), 0), None)
    for title, state in product(distinct.values(), State):
        if PIPELINES[title].lag_seconds and (name, state) in states_with(Remedy.SILENCE):
            continue  # a first tick has no sample from which to measure the lag
        expected = pytest.approx(readings_of(view_of(name, state)), nan_ok=True)
        assert readings_of(view_of(name, state, PIPELINES[title])) == expected, f"{state}, {title}"


@pytest.mark.parametrize(
    ("name", "state"),
    [
        (name, state)
        for name, state in CASES
        if "histogram_quantile" in load_preset(SERVERS[name].preset).queries.get(Signal.LATENCY_QUANTILE, "")
    ],
)
def test_the_fleet_quantile_matches_the_clients_except_in_a_known_blind_spot(view_of, name, state):
    signal = Signal.LATENCY_QUANTILE
    value = view_of(name, state).service.fleet_quantiles.get(signal)
    truth = load_recording(name, state).truth()[signal]
    assert compare(signal, value, truth) is expected_readings(name, state)[signal], f"is {truth:.3g}, reads {value}"


@pytest.mark.parametrize(
    ("name", "signal"),
    [(name, signal) for name, spot in BLIND_SPOTS if spot.remedy is Remedy.CANNOT_SHOW for signal in spot.signals],
)
def test_the_preset_says_what_its_metrics_cannot_show(name, signal):
    assert load_preset(SERVERS[name].preset).cannot_show.get(signal)


@pytest.mark.parametrize(("name", "state"), states_with(Remedy.UNSEEN_WAIT))
def test_the_preset_declares_a_wait_that_not_even_the_scrapes_show(view_of, name, state):
    truth = load_recording(name, state).truth()[Signal.LATENCY_QUANTILE]
    assert compare(Signal.LATENCY_QUANTILE, view_of(name, state).level.latency, truth) is Reading.LOW
    assert load_preset(SERVERS[name].preset).unseen_wait


@pytest.mark.parametrize(("name", "state"), states_with(Remedy.SCRAPE_WAIT))
def test_the_controller_recovers_the_wait_in_a_blocked_socket_from_the_scrapes(view_of, name, state):
    view = view_of(name, state)
    truth = load_recording(name, state).truth()
    in_flight = view.serving[0].facts.in_flight + measure_load(view).in_servers
    # A scrape on a new connection takes several turns of the event loop, so it may overstate the wait.
    # Leaving out the slowest third of the scrapes may understate it.
    assert 1 / 2.5 < view.level.latency / truth[Signal.LATENCY_QUANTILE] < 2.5
    assert 1 / 2.5 < in_flight / truth[Signal.IN_FLIGHT] < 2.5


@pytest.mark.parametrize(
    ("name", "state"),
    [
        (name, state)
        for name, state in CASES
        if Signal.FINISHED in load_preset(SERVERS[name].preset).queries
        and (name, state) not in states_with(Remedy.SILENCE)
    ],
)
def test_the_totals_rise_as_the_rate_and_the_latency_say(view_of, name, state):
    (first,) = view_of(name, state, seconds_before=WINDOW_SECONDS).service.instances
    (last,) = view_of(name, state).service.instances
    rise = {signal: last.optional_signals[signal] - first.optional_signals[signal] for signal in TOTAL_SIGNALS}
    mean_seconds = rise[Signal.LATENCY_SUM] / rise[Signal.FINISHED]
    assert mean_seconds == pytest.approx(last.fresh_value(Signal.LATENCY), rel=0.1)
    if state is not State.FAILING:  # some servers do not time their failures
        assert compare(Signal.RATE, rise[Signal.FINISHED] / WINDOW_SECONDS, last.fresh_value(Signal.RATE)) is None


@pytest.mark.parametrize(("name", "state"), states_with(Remedy.SILENCE))
def test_a_server_whose_page_waits_for_a_thread_falls_silent_and_causes_a_warning(view_of, name, state):
    view = view_of(name, state)
    assert [is_silent(member) for member in view.fleet] == [True]
    assert "async def metrics" in warn_scrape_timeouts(view.policy, view.service.instances)


@pytest.mark.parametrize(
    "scrapes", [pytest.param((65, 60, 55), id="free threads"), pytest.param((60, 55, 50), id="a scrape waits 3 s")]
)
def test_the_slope_shows_the_arrivals_until_the_scrapes_time_out(view_of, scrapes):
    load = SERVERS["fastapi-threaded"].loads[State.FULL]
    totals = None
    for seconds_before in scrapes:
        view = view_of("fastapi-threaded", State.FULL, seconds_before=seconds_before)
        totals = record_totals(view, totals)
    reading = read_slope(replace(view, policy=view.policy.with_slo(Slo(latency="1s"))), totals)
    assert reading.served_rps == pytest.approx(4.0, rel=0.05)
    assert reading.arriving_rps == pytest.approx(load.clients / load.period_seconds, rel=0.05)
    assert warn_scrape_timeouts(view.policy, view.service.instances) is None


@pytest.mark.parametrize(("name", "state"), states_with(Remedy.SUCCESSES_ONLY))
def test_a_server_that_does_not_time_refusals_reads_the_latency_of_its_successes(view_of, name, state):
    (instance,) = view_of(name, state).service.instances
    truth = fmean(response.seconds for response in load_recording(name, state).responses if not response.failed)
    assert compare(Signal.LATENCY, instance.fresh_value(Signal.LATENCY), truth) is None


@pytest.mark.parametrize("name", SERVERS)
def test_each_recording_shows_the_state_that_it_is_named_for(name):
    recordings = {state: load_recording(name, state) for state in State}
    truths = {state: recording.truth() for state, recording in recordings.items()}
    assert truths[State.CALM][Signal.ERRORS] == truths[State.PROBED][Signal.ERRORS] == 0
    assert truths[State.FULL][Signal.LATENCY] > 1.5 * truths[State.CALM][Signal.LATENCY]
    assert truths[State.FAILING][Signal.ERRORS] > 0.1
    assert recordings[State.PROBED].probes >= 25 * len(recordings[State.PROBED].responses)


def test_the_recordings_belong_to_known_servers_and_stay_small():
    paths = set(FOLDER.iterdir())
    assert paths == {recording_path(name, state) for name, state in CASES}
    assert sum(path.stat().st_size for path in paths) <= MAX_TOTAL_BYTES
