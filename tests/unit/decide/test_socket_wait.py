"""The wait in a server's socket, as Prometheus' scrapes show it."""

from dataclasses import replace

import pytest
from support.decide.decide_world import (
    NOTHING,
    demand_policy,
    hpa,
    instance,
    policy,
    published,
    queue,
    scale,
    snapshot,
    view,
    weights,
)
from support.decide.tables import table, with_load

from trimtab_common.policy.presets import load_preset
from trimtab_common.signals import SCRAPE_SIGNALS, Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.decide.replicas.measure.saturation import only_slow_instance
from trimtab_controller.decide.replicas.methods.capacity.fleet_load import update_averages
from trimtab_controller.model.capacity_state import ArrivalsState
from trimtab_controller.model.reason import Code
from trimtab_controller.model.sample import Absent
from trimtab_controller.model.slo_status import slo_report
from trimtab_controller.model.snapshot import Known, QueueView
from trimtab_controller.model.step_states import SilenceState
from trimtab_controller.observe.prometheus.promql import optional_queries_for

SLO = {"latency": "3s"}
RULES = demand_policy(40, slo=SLO)
GONE = Absent("no series answered")


def scrapes(seconds, page, success):
    signals = {Signal.SCRAPE_WAIT: seconds, Signal.SCRAPE_BASELINE: page, Signal.SCRAPE_SUCCESS: success}
    return {signal: value for signal, value in signals.items() if value is not None}


def server(name, scrape=0.01, *, page=0.01, success=1.0, in_flight=0.7, latency=0.5, **fields):
    extra = {Signal.LATENCY_QUANTILE: latency, Signal.IN_FLIGHT: in_flight}
    optional = scrapes(scrape, page, success)
    rate = in_flight / latency
    return instance(name, rate=rate, cpu=None, latency=latency, extra=extra, optional_signals=optional, **fields)


def fleet(scrape=0.01, count=4, **fields):
    return [server(f"m-{number}", scrape, **fields) for number in range(count)]


def silent(count=4, seconds=10.0, **fields):
    signals = {"rate": GONE, "cpu": None, "latency": GONE, "errors": GONE}
    optional = scrapes(seconds, 0.01, 0.0)
    return [instance(f"m-{number}", **signals, optional_signals=optional, **fields) for number in range(count)]


def play(*phases, rules=RULES, **readings):
    """Return the plan after phases of (instances, ticks)."""
    memory, at = NOTHING, 1000.0
    for instances, ticks in phases:
        for _ in range(ticks):
            at += 15.0
            fields = {"hpa": hpa(4, 40), "scale": scale(len(instances)), **readings}
            plan, memory = decide(rules, snapshot(instances, at=at, **fields), memory)
    return plan


@table(
    ("phases", "latency"),
    {
        "quick scrapes": ([(fleet(), 1)], 0.5),
        "late scrapes": ([(fleet(4.05), 1)], 4.0),
        "the server times its own queue": ([(fleet(4.05, latency=4.5), 1)], 4.5),
        "a nearly idle server": ([(fleet(4.05, in_flight=0.2), 1)], 0.5),
        "a slow page that varies": ([(fleet(8.0, page=2.0), 1)], 0.5),
        "a saturated server has no quick scrape": ([(fleet(4.0, page=3.5, in_flight=0.98), 1)], 4.0),
        "a page that was slow before": ([(fleet(4.0, page=3.5), 1), (fleet(4.0, page=3.5, in_flight=1.0), 1)], 0.5),
        "a slow page on its peers": (
            [([server("a", 4.0, page=3.5, in_flight=1.0), server("b", 4.0, page=3.5)], 1)],
            0.5,
        ),
        "one late server of many": ([([server("a", 9.0), *fleet(count=9)], 1)], 0.5),
        "a timeout alone": ([(fleet(10.05, success=0.75), 1)], 0.5),
        "a timeout after a late scrape": ([(fleet(1.0), 1), (fleet(10.05, success=0.75), 1)], 10.0),
        "a timeout an hour after it": ([(fleet(1.0), 1), (fleet(), 240), (fleet(10.05, success=0.75), 1)], 0.5),
        "a timeout after a long request": (
            [(fleet(3.0, latency=5.0), 1), (fleet(10.05, latency=5.0, success=0.75), 1)],
            10.0,
        ),
    },
)
def test_the_latency_includes_only_a_wait_that_the_servers_did_not_time(phases, latency):
    assert play(*phases).level.latency == pytest.approx(latency)


def test_the_report_names_the_wait_in_the_sockets():
    report = slo_report(play((fleet(4.05), 1)).level)
    assert report["status"] == "over"
    assert "a wait of 3.5 s in the servers' sockets" in report["explanation"]
    assert report["objectives"][0]["summary"] == (
        "estimated p95 latency 4 s, target 3 s: violated "
        "(includes a wait of 3.5 s in the servers' sockets, which their own timers miss)"
    )


def test_a_wait_that_stands_in_the_sockets_shows_the_capacity():
    calm = play((fleet(in_flight=1.0), 40))
    full = play((fleet(2.8, in_flight=1.0), 40))
    assert calm.capacity.rps > 2.5
    assert (full.capacity.rps, full.capacity.is_measured) == (pytest.approx(1.8), True)
    assert full.desired_replicas > 4


def added(first, end, created_at, *, answers=False):
    """Return the replicas of a step, which started at this time."""
    pods = fleet(count=end, created_at=created_at) if answers else silent(end, created_at=created_at)
    return pods[first:]


def finishing(rps):
    """Return three ticks in which four replicas stay silent, and two added ones finish this much."""
    totals = [{Signal.FINISHED: 15.0 * tick * rps, Signal.LATENCY_SUM: 15.0 * tick} for tick in range(3)]
    pods = added(4, 6, 1165.0, answers=True)
    return [
        (silent() + [replace(pod, optional_signals=pod.optional_signals | each) for pod in pods], 1) for each in totals
    ]


ONSET = [(fleet(), 9), (silent(), 2)]
"""It ends at 1165, with a step to six replicas."""
SECOND_STEP = [*ONSET, (silent() + added(4, 6, 1165.0), 23)]
THIRD_STEP = [*SECOND_STEP, (silent(6) + added(6, 12, 1510.0), 67)]


@table(
    ("phases", "replicas"),
    {
        "a sudden overload": (ONSET, 6),
        "their probes fail too": ([(fleet(), 9), (silent(ready=False), 1)], 6),
        "half of the scrapes time out": ([(fleet(), 9), (fleet(10.0, success=0.5), 1)], 6),
        "one scrape times out": ([(fleet(), 9), (fleet(10.0, success=0.75), 1)], 4),
        "half of the fleet": ([(fleet(), 9), (silent(2) + fleet()[2:], 1)], 5),
        "half, and then the rest": ([(fleet(), 9), (silent(2) + fleet()[2:], 1), (silent(), 1)], 6),
        "all, and then half": ([*ONSET, (silent(2) + fleet()[2:], 1)], 6),
        "one server": ([(fleet(), 9), (silent(1) + fleet()[1:], 1)], 4),
        "new replicas answer, and old ones do not": ([*ONSET, (silent() + added(4, 6, 1165.0, answers=True), 3)], 10),
        "new ones were created before the step, by their clock": (
            [*ONSET, (silent() + added(4, 6, 1000.0, answers=True), 3)],
            10,
        ),
        "new replicas finish as much as a replica can": ([*ONSET, *finishing(2.0)], 10),
        "new replicas finish little": ([*ONSET, *finishing(0.5)], 6),
        "they finish little, and then fall silent too": (
            [*ONSET, *finishing(0.5), (silent() + fleet(10.0, count=6, success=0.25)[4:], 2)],
            6,
        ),
        "old ones may not have been scraped yet": ([*ONSET, (silent() + added(4, 6, 1165.0, answers=True), 2)], 6),
        "no answer for five minutes": ([*ONSET, (silent() + added(4, 6, 1165.0), 20)], 6),
        "no answer for six minutes": (SECOND_STEP, 12),
        "no answer for 23 minutes": (THIRD_STEP, 24),
        "no answer for hours": ([*THIRD_STEP, (silent(12) + added(12, 24, 2515.0), 250)], 24),
        "refused connections": ([(fleet(), 9), (silent(seconds=0.001), 2)], 4),
        "replacements that still load": ([(fleet(), 9), (silent(ready=False, uid="new"), 2)], 4),
        "they terminate": ([(fleet(), 9), (silent(terminating=True), 2)], 4),
    },
)
def test_silent_servers_get_one_step_and_more_only_if_the_silence_is_confirmed_or_lasts(phases, replicas):
    assert play(*phases).desired_replicas == replicas


@pytest.mark.parametrize(("depth", "replicas"), [(0, 4), (500, 6)], ids=["no backlog", "a backlog"])
def test_a_queue_tells_an_overload_from_a_network_fault_and_adds_no_steps_of_its_own(depth, replicas):
    rules = demand_policy(40, slo=SLO, concurrency={"perInstance": 1})
    plan = play((silent(), 6), rules=rules, published=published(4), queue=Known(QueueView(depth, 4, has_counters=True)))
    assert plan.desired_replicas == replicas


def test_a_silent_fleet_that_already_has_the_steps_replicas_does_not_wait_for_a_new_pod():
    state = replace(NOTHING.replicas, silence=SilenceState(1000.0, 4, is_first=False))
    service = snapshot(silent(), at=1400.0, hpa=hpa(4, 40), scale=scale(4))
    assert decide(RULES, service, replace(NOTHING, replicas=state))[0].desired_replicas == 8


def test_silence_without_a_late_scrape_teaches_nothing_about_the_capacity():
    assert not play((fleet(), 40), (silent(), 2), (fleet(), 1)).capacity.is_measured


def test_the_replicas_that_silence_adds_stay_when_the_scrapes_return():
    plan = play((fleet(), 40), (fleet(1.0), 1), (silent(), 2), (fleet(), 1))
    assert (plan.capacity.rps, plan.capacity.is_measured) == (pytest.approx(0.9 * 1.4), True)


def test_a_step_for_silence_says_why():
    plan = play((fleet(), 8), (fleet(1.0), 1), (silent(), 1))
    assert [change.reason.code for change in plan.changes] == [Code.ScrapesTimeOut]


def test_failing_scrapes_are_not_blamed_on_the_policy():
    (hold,) = (hold for hold in play((silent(), 1)).holds if hold.field == "slo.latency")
    assert "overloaded, or unreachable" in str(hold.reason)
    assert "Add signals" not in str(hold.reason)


def test_late_scrapes_lower_neither_a_weight_nor_the_limit():
    rules = policy(routing={}, concurrency={}, slo=SLO)
    readings = {"published": published(20), "queue": queue(0, 20)}
    servers = [*fleet(9.0, count=3), server("quick")]
    for ticks in range(1, 20):
        plan = play((servers, ticks), rules=rules, **readings)
        assert plan.level.slow is not None
        assert plan.publish.limit == 20
        assert list(weights(plan).values()) == pytest.approx([0.25] * 4)


@table(
    ("signals", "is_read"),
    {
        "a web server": ({"preset": "fastapi"}, True),
        "an LLM": ({"preset": "vllm", "queue": None}, False),
        "a server with a queue": ({"preset": "triton"}, False),
        "turned off": ({"preset": "fastapi", "scrapeWait": None}, False),
        "no latency": ({"preset": "kubernetes"}, False),
    },
)
def test_scrapes_are_read_only_where_they_can_show_a_hidden_wait(signals, is_read):
    queries = optional_queries_for(policy(signals=signals), load_preset(signals["preset"]))
    assert {query.measurement for query in queries} & SCRAPE_SIGNALS == (SCRAPE_SIGNALS if is_read else set())


def test_one_server_with_a_wait_is_named_as_the_only_slow_one():
    assert only_slow_instance(view([server("a", 9.0), *fleet(count=2)], RULES)).values == {"instance": "a"}


def test_a_trial_compares_response_times_that_include_the_wait():
    load = update_averages(*with_load(view(fleet(4.05), RULES)), None, ArrivalsState(0.0))
    assert load.response_seconds == pytest.approx(4.0)
