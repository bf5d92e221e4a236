"""A mean in flight that stays at a whole number causes a warning, unless something else accounts for it."""

from math import inf, nan
from types import SimpleNamespace

import pytest

from trimtab._clock import SYSTEM_CLOCK
from trimtab_common.deadline import Deadline
from trimtab_common.errors import Denied, TimedOut
from trimtab_common.policy.scrape_defaults import adapt_to_scrape_interval
from trimtab_common.signals import Signal
from trimtab_controller.commands.plan import _format_plan
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.backlog import BacklogView
from trimtab_controller.model.sample import Fresh
from trimtab_controller.model.snapshot import Instance, Known, Published, ServiceSnapshot
from trimtab_controller.model.state import PolicyState
from trimtab_controller.model.traffic import Traffic
from trimtab_controller.observe.diagnosis.full_workers import count_full_workers
from trimtab_controller.observe.diagnosis.unseen_wait import FullWorkersDetector, warn_unseen_wait
from trimtab_controller.observe.prometheus.query_runner import QueryRunner, ServerState
from trimtab_controller.observe.prometheus.series_matching import PolicyMetrics
from trimtab_controller.observe.prometheus.signal_reader import default_queries


def around(mean, variation=0.0):
    return [mean * (1.0 - variation), mean * (1.0 + variation)] * 6


@pytest.mark.parametrize(
    ("in_flight", "rps", "workers"),
    [
        pytest.param(around(1.0), around(14.0), 1, id="one worker"),
        pytest.param(around(3.95, 0.003), around(14.0, 0.01), 4, id="four workers with overhead"),
        pytest.param(around(1.06, 0.1), around(0.1, 0.1), 1, id="long requests"),
        pytest.param(around(1.0, 1e-6), around(14.0), 1, id="rounded values"),
        pytest.param(around(1.0, 0.035), around(14.0, 0.035), None, id="random arrivals"),
        pytest.param(around(1.0, 0.005), around(14.0, 0.001), None, id="paced arrivals"),
        pytest.param(around(0.95), around(14.0), None, id="near one"),
        pytest.param(around(7.85), around(14.0), None, id="near eight"),
        pytest.param(around(40.0), around(14.0), None, id="large mean"),
        pytest.param(around(0.0), around(14.0), None, id="idle"),
        pytest.param(around(1.0), around(0.0), None, id="hung request"),
        pytest.param(around(1.0)[1:], around(14.0), None, id="missing window"),
        pytest.param([nan, *around(1.0)[1:]], around(14.0), None, id="NaN"),
        pytest.param(around(1.0), around(inf), None, id="infinite rate"),
    ],
)
def test_only_a_whole_number_that_is_steadier_than_the_arrivals_counts_as_full(in_flight, rps, workers):
    assert count_full_workers(in_flight, rps, 60.0) == workers


def service(*scrapes, ready=True, **readings):
    """Return three servers, of which the first have these optional signals."""
    signals = {Signal.LATENCY: Fresh(0.5, 0.0)}
    optional = [*scrapes, {}, {}, {}][:3]
    instances = tuple(Instance(f"pod-{n}", None, signals, ready, optional_signals=optional[n]) for n in range(3))
    return ServiceSnapshot("models/svc", 0.0, instances, **readings)


FAST = {Signal.SCRAPE_WAIT: 0.02, Signal.SCRAPE_SUCCESS: 1.0}
SLOW = FAST | {Signal.SCRAPE_WAIT: 3.0}
FAILING = FAST | {Signal.SCRAPE_SUCCESS: 0.5}


@pytest.mark.parametrize(
    ("sections", "snapshot", "warns"),
    [
        pytest.param({}, service(), True, id="pushed metrics"),
        pytest.param({}, service(FAST, FAST, FAST), True, id="separate port"),
        pytest.param({}, service(FAILING, FAST, FAST), True, id="one failing scrape"),
        pytest.param({}, service(SLOW, SLOW), False, id="slow scrapes"),
        pytest.param({}, service(FAILING, FAILING), False, id="failing scrapes"),
        pytest.param({}, service(ready=False), False, id="no ready server"),
        pytest.param({"concurrency": {"perInstance": 2}}, service(), False, id="stated slots"),
        pytest.param({"concurrency": {"perInstance": 8}}, service(), True, id="overstated slots"),
        pytest.param({}, service(published=Known(Published(1, 1, 6))), False, id="at the limit"),
        pytest.param({}, service(published=Known(Published(1, 1, 15))), True, id="below the limit"),
        pytest.param({}, service(traffic=Known(Traffic(slots=2.0))), False, id="the gateway's slots"),
        pytest.param({}, service(traffic=Known(Traffic())), True, id="a gateway without slots"),
    ],
)
def test_the_warning_needs_a_wait_that_nothing_else_accounts_for(policy, sections, snapshot, warns):
    warning = warn_unseen_wait(policy(**sections), snapshot, 2)
    assert (warning is not None) is warns
    assert not warns or "gateway with slots: add `routing`, and set concurrency.perInstance to 2" in warning


def test_the_workers_of_a_backlog_get_their_own_remedy_unless_it_shows_their_wait(policy):
    warning = warn_unseen_wait(policy(), service(backlog=Known(BacklogView(0))), 2)
    assert warning.endswith("name all of the workers' queues in `backlog`, and turn prefetching off")
    assert warn_unseen_wait(policy(), service(backlog=Known(BacklogView(5))), 2) is None


def test_rays_replicas_get_their_own_remedy_as_no_gateway_can_reach_them(policy):
    warning = warn_unseen_wait(policy(signals={"preset": "ray-serve"}), service(), 5)
    assert "ray_serve_deployment_queued_queries" in warning
    assert "gateway" not in warning


QUEUE = {"queue": {"query": "sum by ($by) (waiting{$selector})"}}


@pytest.mark.parametrize(
    ("signals", "is_unseen"),
    [({"preset": "ray-serve"}, True), ({"preset": "ray-serve", **QUEUE}, False), ({"preset": "fastapi"}, False)],
    ids=["Ray Serve", "with a queue signal", "another preset"],
)
def test_plan_says_that_the_wait_in_rays_proxy_is_unseen(policy, signals, is_unseen):
    given = policy(signals=signals)
    plan, _ = decide(given, service(), PolicyState())
    assert ("unseen wait: requests beyond max_ongoing_requests" in _format_plan(plan, given.spec)) is is_unseen


def run_ticks(policy, in_flight_by_time, *, fails_from=inf):
    """Return the workers that each tick finds, and the times of the range queries."""
    detector = FullWorkersDetector()
    found = []
    queried_at = []
    for at, in_flight in in_flight_by_time.items():

        def read(*_, at=at, in_flight=in_flight):
            queried_at.append(at)
            if at >= fails_from:
                raise TimedOut("Prometheus", "too slow")
            return around(in_flight)

        metrics = PolicyMetrics(values={Signal.IN_FLIGHT: {"a": in_flight, "idle": nan}})
        runner = SimpleNamespace(at=at, metrics={policy.key: metrics}, run_diagnostic_range=read)
        detector.detect(runner, {policy.key: default_queries(policy)})
        found.append(metrics.full_workers)
    return found, queried_at


def test_the_history_is_read_only_near_a_whole_number_and_once_in_five_minutes(policy):
    found, queried_at = run_ticks(policy(), {0: 0.6, 15: 1.0, 30: 1.0, 315: 0.6, 700: 0.6})
    assert found == [None, 1, 1, None, None]
    assert queried_at == [15, 15, 315, 315]


def test_a_huge_scrape_interval_causes_no_range_query(policy):
    assert run_ticks(adapt_to_scrape_interval(policy(), 1.8e9), {0: 1.0}) == ([None], [])


def test_a_denied_range_query_does_not_mark_prometheus_as_down():
    def deny(*_):
        raise Denied("Prometheus", "HTTP 403")

    server = SimpleNamespace(range=deny, clock=SYSTEM_CLOCK)
    runner = QueryRunner(server, 1000.0, Deadline.after(100.0), {}, ServerState())
    with pytest.raises(Denied):
        runner.run_diagnostic_range("up", 0.0, 60.0)
    assert runner.down is None


def test_a_failed_query_keeps_the_result_and_is_not_repeated_at_once(policy):
    assert run_ticks(policy(), {0: 1.0, 300: 1.0, 315: 1.0}, fails_from=300) == ([1, 1, 1], [0, 0, 300])


@pytest.mark.parametrize(
    "signals",
    [
        pytest.param({"preset": "vllm"}, id="LLM"),
        pytest.param({"preset": "fastapi", **QUEUE}, id="queue signal"),
        pytest.param({"preset": "fastapi", "scrapeWait": None}, id="opted out"),
        pytest.param({"preset": "fastapi", "rate": None}, id="no rate"),
        pytest.param({"preset": "fastapi", "inFlight": {"query": "sum by ($by) (a{$pods})"}}, id="whole namespace"),
    ],
)
def test_an_excluded_policy_costs_no_query(policy, signals):
    assert run_ticks(policy(signals=signals), {0: 1.0}) == ([None], [])
