"""Adapting queries to the scrape setup: duplicate scrapes, native histograms and scrape intervals."""

import pytest

from trimtab_common.policy.scrape_defaults import adapt_to_scrape_interval
from trimtab_controller.observe.prometheus.scrape_detection import (
    deduplicate_scrapes,
    duplicate_scrape_labels,
    use_native_histograms,
)

JOBS = ("job", "service")


@pytest.mark.parametrize(
    ("query", "asked"),
    [
        pytest.param(
            "sum by ($by) (rate(x_sum{$selector}[$window])) / sum by ($by) (y{$selector})",
            (
                "sum by ($by) (max without (job, service) (rate(x_sum{$selector}[$window]))) / sum by "
                "($by) (max without (job, service) (y{$selector}))"
            ),
            id="each sum",
        ),
        pytest.param(
            'sum by ($by, le) (rate(x{$selector,path!~"/(a|b))"}[1m]))',
            'sum by ($by, le) (max without (job, service) (rate(x{$selector,path!~"/(a|b))"}[1m])))',
            id="parentheses in a text",
        ),
        pytest.param("max by ($by) (x{$selector})", "max by ($by) (x{$selector})", id="the largest counts once anyway"),
    ],
)
def test_sum_counts_duplicate_scrapes_once(query, asked):
    assert deduplicate_scrapes(query, JOBS) == asked
    assert deduplicate_scrapes(query, ()) == query


@pytest.mark.parametrize(
    ("labels", "key", "selector", "differ"),
    [
        pytest.param(("job", "pod", "instance", "service"), "pod", {"service": "s"}, ("instance", "job"), id="pods"),
        pytest.param(("job", "instance", "prometheus"), "instance", {"job": "s"}, ("prometheus",), id="machines"),
        pytest.param(
            ("job", "instance"),
            "model_id",
            {"app": "s"},
            ("job",),
            id="what several proxies say of one server is summed",
        ),
        pytest.param(
            ("job", "instance", "pod", "namespace"), "model_id", {"app": "s"}, ("instance", "job"), id="proxies in pods"
        ),
    ],
)
def test_labels_that_distinguish_duplicate_scrapes_are_detected(policy, labels, key, selector, differ):
    assert duplicate_scrape_labels(policy(key=key, selector=selector), labels) == differ


def test_query_stays_short_with_a_hundred_labels(policy):
    differ = duplicate_scrape_labels(
        policy(), [*(f"app_kubernetes_io_part_{n}" for n in range(100)), "service", "job", "pod"]
    )
    assert "job" in differ
    assert len(", ".join(differ)) <= 500


@pytest.mark.parametrize(
    ("query", "asked"),
    [
        pytest.param(
            "sum by ($by) (max without (job) (rate(x_sum{$selector}[$window])))",
            "sum by ($by) (max without (job) (histogram_sum(rate(x{$selector}[$window]))))",
            id="sum",
        ),
        pytest.param(
            "histogram_quantile($quantile, sum by ($by, le) (max without (job) (rate(x_bucket{$selector}[$window]))))",
            "histogram_quantile($quantile, sum by ($by, le) (sum without (job) (rate(x{$selector}[$window]))))",
            id="quantile",
        ),
        pytest.param(
            "max by ($by) (timestamp(x_count{$selector}))", "max by ($by) (timestamp(x{$selector}))", id="age"
        ),
        pytest.param("sum by ($by) (x_count{$selector})", "sum by ($by) (histogram_count(x{$selector}))", id="counter"),
        pytest.param("sum by ($by) (x_sum{$selector})", "sum by ($by) (histogram_sum(x{$selector}))", id="total"),
        pytest.param(
            "sum by ($by) (rate(y_count{$selector}[$window]))",
            "sum by ($by) (rate(y_count{$selector}[$window]))",
            id="no histogram",
        ),
    ],
)
def test_queries_are_rewritten_for_native_histograms(query, asked):
    assert use_native_histograms(query, frozenset({"x"})) == asked


@pytest.mark.parametrize(
    ("every", "window", "fresh_for"),
    [
        pytest.param(None, 60, 60, id="not known"),
        pytest.param(15, 60, 60, id="usual"),
        pytest.param(20, 60, 60, id="three in a window"),
        pytest.param(30, 120, 75, id="as kube-prometheus-stack does"),
        pytest.param(60, 240, 150, id="once a minute"),
    ],
)
def test_window_and_freshness_follow_the_scrape_interval(policy, every, window, fresh_for):
    made = adapt_to_scrape_interval(policy(), every)
    assert (made.spec.signals.window, made.spec.signals.freshFor) == (window, fresh_for)
    assert made.key == policy().key
