"""Diagnosis of why a signal has no data."""

import pytest

from trimtab_controller.observe.diagnosis.missing_metrics import diagnose_missing_metrics
from trimtab_controller.observe.prometheus.response import QueryResult


@pytest.mark.parametrize(("scrapes", "said"), [(1, True), (4, False)])
def test_window_shorter_than_two_scrapes_is_diagnosed(policy, scrapes, said):
    """Where the store does not tell how far they are apart."""

    def ask(query):
        few = "count_over_time" in query and scrapes >= 2
        return QueryResult((), ()) if few else QueryResult(({},), (1.0,))

    why = diagnose_missing_metrics(policy(signals={"preset": "fastapi", "window": "60s"}), ask, tuple)
    assert ("signals.window 60s is shorter than two scrapes" in why) == said


@pytest.mark.parametrize(
    ("up", "cause"),
    [
        pytest.param((0.0, 0.0), "all targets (2) are down, `up` is 0", id="all"),
        pytest.param((0.0, 0.0, 1.0, 1.0), "2 of 4 targets are down, `up` is 0", id="all but the new replicas"),
        pytest.param((0.0, 1.0, 1.0), "", id="too few to explain it"),
    ],
)
def test_targets_that_are_down_explain_missing_metrics(policy, up, cause):
    def ask(query):
        return QueryResult(({},) * len(up), up) if query.startswith("up") else QueryResult((), ())

    assert diagnose_missing_metrics(policy(signals={"preset": "fastapi"}), ask, tuple) == cause
