"""Which templates give a fleet's quantile, and when its value is used."""

from math import nan

import pytest

from trimtab_common.policy.presets import load_preset, preset_names
from trimtab_common.signals import Signal
from trimtab_controller.model.sample import Fresh, Stale
from trimtab_controller.model.snapshot import Instance
from trimtab_controller.observe.prometheus.fleet_quantiles import (
    fleet_queries_for,
    sums_histograms,
    valid_fleet_quantiles,
)
from trimtab_controller.observe.prometheus.promql import signal_queries_for
from trimtab_controller.observe.prometheus.series_matching import PolicyMetrics

SCALING = {"scaling": {"scaleTargetRef": {"name": "svc"}}}


@pytest.mark.parametrize("preset", preset_names())
def test_every_latency_histogram_of_a_preset_can_be_summed(preset):
    for signal in (Signal.TTFT, Signal.ITL, Signal.LATENCY_QUANTILE):
        template = load_preset(preset).queries.get(signal, "")
        assert sums_histograms(template) == ("histogram_quantile" in template)


@pytest.mark.parametrize(
    "template",
    [
        'sum by ($by) (x{$selector,quantile="$quantile"})',
        "histogram_quantile($quantile, sum by (pod, le) (rate(x{$selector}[1m])))",
        "histogram_quantile($quantile, sum by ($by, pod, le) (rate(x{$selector}[1m])))",
        "histogram_quantile($quantile, sum by ($by, le) (rate(x{$pods}[1m])))",
        "histogram_quantile($quantile, sum by ($by, le) (max by ($by, le) (rate(x{$selector}[1m]))))",
        "histogram_quantile($quantile, sum by ($by, le) (rate(x{$selector}[1m]))) * on (pod) group_left ready",
        "sum by ($by) (histogram_quantile($quantile, rate(x{$selector}[1m])))",
    ],
)
def test_templates_that_depend_on_the_instance_key_are_not_summed(template):
    assert not sums_histograms(template)


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        ({"slo": {"ttft": "2s"}}, {"ttft"}),
        ({"slo": {"ttft": "2s"}, **SCALING}, {"ttft"}),
        ({"slo": {"itl": "50ms", "latency": "9s"}, **SCALING}, {"itl", "latencyQuantile"}),
        (SCALING, {"ttft", "itl", "latencyQuantile"}),
    ],
)
def test_only_the_targets_of_a_policy_are_queried(policy, spec, expected):
    made = policy(signals={"preset": "vllm"}, **spec)
    queries = fleet_queries_for(made, signal_queries_for(made, load_preset("vllm")))
    assert {query.measurement for query in queries} == expected


@pytest.mark.parametrize(
    ("quantiles", "is_used"),
    [
        pytest.param({"a": 1.0, "b": 3.0}, True, id="members"),
        pytest.param({"a": 1.0, "b": 3.0, "stranger": nan}, True, id="another pod without requests"),
        pytest.param({"a": 1.0, "stranger": 3.0}, False, id="another pod with requests"),
        pytest.param({"a": 1.0, "stale": 3.0}, False, id="stale member"),
        pytest.param({"a": 1.0, "b": 1.5}, False, id="above every member"),
        pytest.param({}, False, id="per-instance query failed"),
    ],
)
def test_a_fleet_quantile_must_come_from_fresh_members_alone(quantiles, is_used):
    samples = {"a": Fresh(1.0, 1.0), "b": Fresh(3.0, 1.0), "stale": Stale(3.0, 90.0)}
    members = [Instance(name, None, {Signal.TTFT: sample}) for name, sample in samples.items()]
    metrics = PolicyMetrics(values={Signal.TTFT: quantiles}, fleet={Signal.TTFT: 2.0})
    assert valid_fleet_quantiles(metrics, members) == ({Signal.TTFT: 2.0} if is_used else {})
