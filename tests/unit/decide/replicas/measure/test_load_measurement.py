"""One update of the averages that describe the load: work, arrivals and the prefix cache hit rate.

The update comes at time 1000. The rate window is 60 s, and the SLO is 2 s for 95 % of the requests.
"""

from dataclasses import replace

import pytest
from support.decide.decide_world import scale
from support.decide.rule_world import fleet, server, web_policy
from support.decide.tables import assert_fields, gateways, replicas_of, service, table, tick_of, with_load

from trimtab_common.signals import Signal
from trimtab_controller.decide.replicas.methods.capacity import arrival_rate, fleet_load, hit_rate
from trimtab_controller.model.capacity_state import ArrivalsState, HitRateState, LoadState

LOAD = LoadState(
    at=970,
    samples=99,
    served_rps=60,
    in_flight=40,
    response_seconds=5,
    slo_ratio=1.7,
    queued_share=0.5,
    cache_usage=0.2,
)


def arriving(rps):
    return ArrivalsState(1000, totals=((0, 0), (1000, 1000 * rps)))


def measure(servers, rps=125 / 120, **before):
    """Update `LOAD` after 30 s. At the default rate, 250 requests take 240 s, so the new sample counts a quarter."""
    return fleet_load.update_averages(*with_load(service(servers)), replace(LOAD, **before), arriving(rps))


def llm(output_tokens, input_tokens=None, rps=100):
    """Return replicas with the given tokens per request."""
    rates = {Signal.TOKENS: output_tokens * rps, Signal.PREFILL_TOKENS: input_tokens and input_tokens * rps}
    return fleet(rps, extra=rates)


def test_each_average_moves_towards_the_new_sample_at_its_own_pace():
    load = measure(fleet(100, 1.0, extra={Signal.CACHE_USAGE: 0.8}))
    means = {"served_rps": 70, "in_flight": 55, "response_seconds": 4}
    slower = {"slo_ratio": 1.7 - 1.2 / 12, "queued_share": 0.5 - 0.5 / 10, "cache_usage": 0.2 + 0.6 / 6}
    assert_fields(load, means | slower | {"at": 1000, "samples": 100, "request_cost": 1})


@table(
    ("rps", "before", "weight"),
    {
        "a busy service": (100, {}, 1),
        "250 requests in four minutes": (125 / 120, {}, 1 / 4),
        "rare requests are averaged over 15 minutes": (0.01, {}, 1 / 15),
        "the first sample": (0.01, {"samples": 0}, 1),
        "the third sample": (0.01, {"samples": 2}, 1 / 3),
        "a gap counts as one rate window": (125 / 120, {"at": 100}, 1 / 2),
    },
)
def test_an_average_covers_enough_requests(rps, before, weight):
    assert measure(fleet(100), rps, **before).served_rps == pytest.approx(60 + 40 * weight)


@table(
    ("servers", "expected"),
    {
        "a latency counts as twice the SLO at most": (fleet(100, 30), {"slo_ratio": 2}),
        "response times by request": ([server("a", 300, 1), server("b", 100, 5)], {"response_seconds": 2}),
        "the quantile stands in for the mean": (
            fleet(p95=1.5, extra={Signal.LATENCY: None}),
            {"response_seconds": 1.5},
        ),
        "no count of requests in flight": (fleet(extra={Signal.IN_FLIGHT: None}), {"in_flight": 0}),
        "no cache usage": (fleet(), {"cache_usage": 0}),
        "a cache is full at most": (fleet(extra={Signal.CACHE_USAGE: 1.5}), {"cache_usage": 1}),
        "one server of four queues": ([*fleet(size=3), server("q", queued=1)], {"queued_share": 0.25}),
        "failed requests are not served": (fleet(100, errors=0.5), {"served_rps": 100}),
        "an idle replica counts": ([server("a", 100), server("b", 0)], {"served_rps": 50}),
        "a replica of 59 s does not": ([server("a", 100), server("b", 20, ready_at=941)], {"served_rps": 100}),
        "one of 60 s does": ([server("a", 100), server("b", 20, ready_at=940)], {"served_rps": 60}),
        "so does an old one": ([server("a", 100), server("b", 20, ready_at=10)], {"served_rps": 60}),
    },
)
def test_the_first_sample_describes_the_average_replica(servers, expected):
    assert_fields(measure(servers, samples=0), expected)


def test_the_usual_errors_follow_over_eight_hours():
    assert measure(fleet(errors=0.49), usual_errors=0.01).usual_errors == pytest.approx(0.01 + 0.48 / 960)


@pytest.mark.parametrize(("valid_at", "is_measured"), [(999, True), (1000, True), (1001, False)])
def test_nothing_is_measured_until_rates_cover_their_window(valid_at, is_measured):
    load = fleet_load.update_averages(*with_load(service()), None, replace(arriving(400), rates_valid_at=valid_at))
    assert (load is not None) is is_measured


@table(
    ("first", "then", "arriving_rps", "tokens", "cost"),
    {
        "five input tokens count as one output token": (llm(49, 250), llm(49, 250), 400, 100, 1),
        "longer answers": (llm(49, 250), llm(149, 250), 400, 200, 2),
        "shorter prompts": (llm(49, 250), llm(49, 125), 400, 75, 0.75),
        "a signal that appears changes no cost": (llm(49), llm(49, 250), 400, 100, 1),
        "requests count, not seconds": (llm(49), llm(149, rps=300), 125 / 120, 100, 2),
    },
)
def test_the_cost_of_a_request_follows_its_tokens(first, then, arriving_rps, tokens, cost):
    before = replace(measure(first, samples=0), at=970, samples=99, request_cost=3)
    load = fleet_load.update_averages(*with_load(service(then)), before, arriving(arriving_rps))
    assert (fleet_load.tokens_per_request(load), load.request_cost) == pytest.approx((tokens, 3 * cost))


@table(
    ("view", "load", "expected"),
    {
        "work is requests times cost": (service(), {"request_cost": 2}, {"throughput": 120, "response_seconds": 2.5}),
        "a busy fleet lags by two windows": (service(), {}, {"lag_seconds": 120, "replicas": 4}),
        "a quiet one lags more": (service(), {"served_rps": 0.25}, {"lag_seconds": 185}),
        "a violation that has ended": (service(), {}, {"slo_ratio": 1, "has_backlog": False}),
        "one that lasts": (service(fleet(100, 3)), {}, {"slo_ratio": 1.7}),
        "errors beyond the usual": (service(fleet(errors=0.12)), {"usual_errors": 0.02}, {"error_ratio": 2}),
        "no errors": (service(), {}, {"error_ratio": 0}),
        "an overload at the gateways": (
            service(fleet(100, 3), admission=gateways(refused=9000, saturated_rps=80)),
            {},
            {"slo_ratio": 1, "throughput": 80, "has_backlog": True, "has_standing_queue": True},
        ),
    },
)
def test_the_capacity_model_sees_the_load_in_units_of_work(view, load, expected):
    assert_fields(fleet_load.observe_fleet(*with_load(view), replace(LOAD, **load), None, 10), expected)


@pytest.mark.parametrize(("maximum", "is_at_maximum"), [(3, True), (4, True), (5, False)])
def test_a_fleet_is_at_its_maximum_once_that_many_replicas_serve(maximum, is_at_maximum):
    assert fleet_load.observe_fleet(*with_load(service()), LOAD, None, maximum).is_at_maximum is is_at_maximum


@table(
    ("totals", "rps"),
    {
        "none": ((), 0),
        "two minutes": (((10, 100), (70, 150), (130, 700)), 5),
        "less than a minute counts as one": (((10, 100), (40, 700)), 10),
        "a total that falls": (((10, 100), (70, 40)), 0),
    },
)
def test_the_arrival_rate_is_the_mean_over_the_stored_totals(totals, rps):
    assert arrival_rate.arrival_rps(ArrivalsState(0, totals=totals)) == rps


@table(
    ("totals", "oldest"),
    {
        "a minute with 250 requests": (((900, 0), (940, 750), (941, 750)), 940),
        "fewer requests reach further back": (((800, 0), (900, 700), (940, 751)), 900),
        "but not beyond 15 minutes": (((50, 990), (100, 990), (101, 990)), 100),
        "all of a short history": (((980, 990), (985, 990)), 980),
    },
)
def test_the_arrival_rate_covers_a_minute_and_enough_requests(totals, oldest):
    view = service(fleet(0))
    before = replace(
        arrival_rate.count_arrivals(*with_load(view), None), at=985, total=1000, totals=totals, rates_valid_at=0
    )
    assert arrival_rate.count_arrivals(*with_load(view), before).totals[0][0] == oldest


@table(
    ("interval", "seconds", "valid_at"),
    {
        "a rate window": ("15s", 60, 0),
        "longer": ("15s", 61, 1060),
        "two long intervals": ("50s", 100, 0),
        "more than those": ("50s", 101, 1060),
    },
)
def test_rates_are_invalid_for_one_window_after_a_gap(interval, seconds, valid_at):
    view = service(rules=web_policy(interval=interval))
    assert arrival_rate.count_arrivals(*with_load(view), ArrivalsState(1000 - seconds)).rates_valid_at == valid_at


def test_the_first_arrival_rate_is_what_is_served_and_refused():
    state = arrival_rate.count_arrivals(*with_load(service(admission=gateways(refused=3000))), None)
    assert (arrival_rate.arrival_rps(state), state.rates_valid_at) == (500, 1060)


@table(
    ("times", "valid_at", "times_after"),
    {
        "the first": ((), 20_000, [20_000]),
        "a minute after the last": ((19_940,), 0, [19_940, 20_000]),
        "sooner": ((100, 19_941), 0, [100, 19_941]),
        "three hours are kept": ((9000, 9200, 9201), 0, [9201, 20_000]),
        "invalid rates": ((), 20_001, []),
    },
)
def test_the_arriving_work_is_recorded_once_a_minute(times, valid_at, times_after):
    state = replace(arriving(3), at=20_000, rate_history=tuple((at, 6) for at in times), rates_valid_at=valid_at)
    assert arrival_rate.record_work(state, request_cost=2).rate_history == tuple((at, 6) for at in times_after)


@pytest.mark.parametrize(("since", "work"), [(9, 8), (10, 5), (130, 0)])
def test_the_peak_is_that_of_the_minutes_after_a_time(since, work):
    assert arrival_rate.peak_work(ArrivalsState(130, rate_history=((10, 8), (70, 3), (130, 5))), since) == work


@table(
    ("state", "window", "replicas"),
    {
        "one at a time": ({}, "1m", 9),
        "30 % hits": ({"current": 0.3}, "1m", 9),
        "fewer": ({"current": 0.29}, "1m", None),
        "39 replicas": ({"replicas": 39}, "1m", 38),
        "one in twenty": ({"replicas": 40}, "1m", 38),
        "no replica": ({"replicas": 0}, "1m", 0),
        "within five minutes of the last": ({"scaled_in_at": 701}, "1m", 10),
        "after them": ({"scaled_in_at": 700}, "1m", 9),
        "long after": ({"scaled_in_at": 9}, "1m", 9),
        "within two long rate windows": ({"scaled_in_at": 521}, "4m", 10),
        "after those": ({"scaled_in_at": 520}, "4m", 9),
        "a hit rate of almost five minutes ago": ({"at": 701}, "1m", 9),
        "of five minutes ago": ({"at": 700}, "1m", None),
        "of long ago": ({"at": 9}, "1m", None),
    },
)
def test_replicas_with_useful_caches_are_removed_gradually(state, window, replicas):
    view = service(rules=web_policy(signals={"preset": "fastapi", "window": window}))
    assert (
        replicas_of(hit_rate.scale_in_floor(tick_of(view), replace(HitRateState(1000, 0.5, 10), **state))) == replicas
    )


@pytest.mark.parametrize(("seconds", "mean"), [(30, 0.3), (120, 0.6), (900, 0.6)])
def test_the_hit_rate_is_averaged_over_two_minutes(seconds, mean):
    view = service(fleet(optional_signals={Signal.CACHE_HIT_RATE: 0.6}))
    assert_fields(
        hit_rate.track_hit_rate(tick_of(view), HitRateState(1000 - seconds, 0.2)), {"at": 1000, "current": mean}
    )


@table(
    ("before", "readings", "replicas", "scaled_in_at"),
    {
        "unchanged": (4, {"scale": scale(4)}, 4, None),
        "one has become ready, and more are pending": (3, {"scale": scale(6)}, 4, None),
        "one is being removed": (4, {"scale": scale(3)}, 3, 1000),
        "unknown pods are not counted": (3, {"scale": scale(6), "instances_complete": False}, 3, None),
    },
)
def test_a_removal_is_noticed_from_the_replicas_that_have_a_cache(before, readings, replicas, scaled_in_at):
    state = hit_rate.track_hit_rate(tick_of(service(**readings)), HitRateState(990, 0.5, before))
    assert (state.replicas, state.scaled_in_at) == (replicas, scaled_in_at)


def test_a_tick_without_any_data_keeps_the_counters():
    before = arrival_rate.count_arrivals(*with_load(service()), None)
    assert arrival_rate.count_arrivals(*with_load(service(fleet(extra={Signal.RATE: None}), at=1015)), before) == before


def test_without_counters_the_rate_is_that_of_completions_until_a_window_has_passed():
    before = arrival_rate.count_arrivals(*with_load(service()), None)
    assert (
        arrival_rate.arrival_rps(arrival_rate.count_arrivals(*with_load(service(fleet(200), at=1015)), before)) == 800
    )
