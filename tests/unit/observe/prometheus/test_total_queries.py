"""`finished` and `latencySum` are read as a pair, and only while they count the requests of `rate` and `latency`."""

import pytest

from trimtab_common.policy.presets import load_preset, preset_names
from trimtab_common.signals import TOTAL_SIGNALS, Signal
from trimtab_controller.observe.prometheus.promql import optional_queries_for

OWN = {"query": "sum by ($by) (own{$selector})"}
SCALING = {"scaleTargetRef": {"name": "svc"}, "minReplicas": 1, "demand": {}}
WITHOUT_TOTALS = {
    "dynamo": "the latency of an LLM follows the length of its answers",
    "ray-serve": "its latency sum adds the midpoints of buckets, so it rises in steps",
    "torchserve": "it counts a request on arrival, and its latency at the end",
}


def totals_of(rules):
    queries = optional_queries_for(rules, load_preset(rules.spec.signals.preset))
    return [query for query in queries if query.measurement in TOTAL_SIGNALS]


@pytest.mark.parametrize("name", preset_names())
def test_a_preset_has_both_totals_if_it_has_a_latency_and_no_count_of_its_backlog(name):
    queries = load_preset(name).queries
    shows_backlog = Signal.QUEUE in queries and name != "envoy"  # whose queue is not the server's
    needs_totals = Signal.LATENCY in queries and not shows_backlog and name not in WITHOUT_TOTALS
    assert TOTAL_SIGNALS & queries.keys() == (TOTAL_SIGNALS if needs_totals else set())


@pytest.mark.parametrize(
    ("signals", "sources"),
    [
        ({}, ["fastapi", "fastapi"]),
        ({"errors": OWN, "latencyQuantile": None}, ["fastapi", "fastapi"]),
        *(({name: query}, []) for name in ("rate", "latency", "finished", "latencySum") for query in (OWN, None)),
        ({"rate": OWN, "finished": OWN, "latencySum": OWN}, [None, None]),
        ({"rate": None, "finished": OWN, "latencySum": OWN}, []),
    ],
)
def test_the_totals_are_both_the_presets_or_both_the_policys(policy, signals, sources):
    rules = policy(signals={"preset": "fastapi", **signals}, scaling=SCALING)
    assert [query.preset for query in totals_of(rules)] == sources


def test_no_total_is_read_without_scaling_or_for_an_llm_or_for_combined_requests(policy):
    assert not totals_of(policy(signals={"preset": "fastapi"}, routing={}))
    assert not totals_of(policy(signals={"preset": "fastapi"}, scaling=SCALING, routing={"prefixAware": True}))
    assert not totals_of(policy(signals={"preset": "fastapi"}, scaling=SCALING, routing={"combine": True}))


def test_both_totals_leave_out_the_gets_of_a_probed_path(policy):
    rules = policy(signals={"preset": "fastapi"}, scaling=SCALING).with_probes({"/docs": 0.1})
    probes = ' unless http_request_duration_seconds_count{$selector,handler=~"/docs",method="GET"})'
    assert [query.template.endswith(probes) for query in totals_of(rules)] == [True, True]
