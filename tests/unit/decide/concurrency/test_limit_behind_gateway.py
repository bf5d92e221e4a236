"""An adaptive limit behind an overloaded gateway, which holds requests back from saturated servers by itself."""

from dataclasses import replace
from math import ceil
from statistics import mode

from support.decide.decide_world import NOTHING, instance, policy, published, queue, snapshot

from trimtab_controller.decide.concurrency.evidence import pool
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.concurrency_state import Measurement
from trimtab_controller.model.snapshot import AdmissionCounters, Known

INTERVAL_SECONDS = 15
SLOTS = 4


def run(ticks, *, per_instance, most_in_flight=(7, 7), exponent=1.3, window_shares=()):
    """Return each tick's plan for two servers.

    Args:
        most_in_flight: what the gateway gives each server under any limit.
        exponent: how the latency grows with the load beyond the slots. Above 1, the servers lose throughput.
        window_shares: how much of the rate window the load has filled in the first ticks.
    """
    concurrency = {"perInstance": per_instance, "adaptive": True}
    rules = policy(routing={}, admission={}, concurrency=concurrency, slo={"latency": "5s"})
    counters = AdmissionCounters(since=1.0, waiting=10)
    state = NOTHING
    limit = 2 * per_instance
    plans = []
    for tick in range(ticks):
        shares = (ceil(limit / 2), limit // 2)
        loads = list(map(min, shares, most_in_flight, strict=False))
        latencies = [0.5 * max(load / SLOTS, 1.0) ** exponent for load in loads]
        rates = [load / seconds for load, seconds in zip(loads, latencies, strict=True)]
        filled = window_shares[tick] if tick < len(window_shares) else 1.0
        servers = [instance(name, rate=filled * rates[n], latency=latencies[n]) for n, name in enumerate("ab")]
        admitted = counters.admitted + round(INTERVAL_SECONDS * sum(rates))
        counters = replace(counters, arrived=admitted, admitted=admitted, in_flight=sum(loads))
        readings = {"published": published(limit), "queue": queue(), "admission": Known(counters)}
        plan, state = decide(rules, snapshot(servers, 1000.0 + INTERVAL_SECONDS * tick, **readings), state)
        limit = plan.publish.limit
        plans.append(plan)
    return plans


def limits(plans):
    return [plan.publish.limit for plan in plans]


def trials(plans):
    return list(dict.fromkeys(plan.limit_trial for plan in plans if plan.limit_trial))


def test_a_limit_that_is_never_reached_does_not_grow():
    assert max(limits(run(40, per_instance=12))) == 24


def test_servers_that_thrash_get_a_limit_below_the_requests_in_flight():
    plans = run(60, per_instance=12)
    assert trials(plans)[0] == "tried 10 instead of 24: 11 % more throughput, 35 % faster"
    assert 7 <= mode(limits(plans)) <= 10


def test_a_limit_below_the_requests_in_flight_is_undone_if_it_costs_throughput():
    plans = run(20, per_instance=12, exponent=0.0)
    assert trials(plans) == ["tried 10 instead of 24: 29 % less throughput, same latency"]
    assert limits(plans)[-1] == 24


def test_an_increase_that_the_gateway_leaves_unused_is_undone_and_claims_no_gain():
    plans = run(12, per_instance=7, exponent=0.0)
    assert trials(plans)[0] == "tried 20 instead of 14: same throughput, same latency"
    assert max(limits(plans)) == 20


def test_a_limit_grows_if_only_one_server_reaches_its_share():
    assert max(limits(run(20, per_instance=4, most_in_flight=(100, 1), exponent=0.0))) > 11


def test_a_trial_gets_no_credit_for_a_rate_window_that_was_still_filling():
    plans = run(12, per_instance=5, most_in_flight=(100, 100), exponent=1.0, window_shares=(0.0, 0.3, 0.6))
    assert trials(plans)[0] == "tried 14 instead of 10: same throughput, 40 % slower"


def test_a_stored_measurement_without_a_throughput_does_not_lower_the_next():
    old = Measurement(100, responses=100, mean_seconds=1.0, slo_ratio=0.5)
    assert pool(old, replace(old, throughput=8.0), 20).throughput == 8.0
