"""Scrapes that time out cause a warning with the lines of a metrics page that needs no thread."""

import pytest
from support.decide.decide_world import policy
from support.pages import ROOT

from trimtab_common.policy.presets import load_preset
from trimtab_common.signals import Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.decide.socket_wait import warn_scrape_timeouts
from trimtab_controller.model.snapshot import Instance, ServiceSnapshot
from trimtab_controller.model.state import PolicyState
from trimtab_controller.model.tick import PolicyTick
from trimtab_controller.observe.diagnosis.metric_warnings import MetricWarnings
from trimtab_controller.observe.prometheus.series_matching import PolicyMetrics
from trimtab_controller.report.dashboard_data import dashboard_notes
from trimtab_controller.report.in_force import InForce

FAST = {Signal.SCRAPE_WAIT: 0.02, Signal.SCRAPE_SUCCESS: 1.0}
LATE = FAST | {Signal.SCRAPE_WAIT: 3.0}
REFUSED = FAST | {Signal.SCRAPE_SUCCESS: 0.0}
TIMED_OUT = {Signal.SCRAPE_WAIT: 10.0, Signal.SCRAPE_SUCCESS: 0.5}


def servers(*scrapes):
    return [Instance(f"pod-{n}", None, {}, True, optional_signals=signals) for n, signals in enumerate(scrapes)]


def lines_to_paste():
    return load_preset("fastapi").async_page.partition("\n\n")[2]


@pytest.mark.parametrize(
    ("preset", "scrapes", "warns"),
    [
        pytest.param("fastapi", [TIMED_OUT, FAST], True, id="half of the servers"),
        pytest.param("starlette-exporter", [TIMED_OUT], True, id="another threaded page"),
        pytest.param("fastapi", [TIMED_OUT, FAST, FAST], False, id="one lost node"),
        pytest.param("fastapi", [LATE], False, id="late answers"),
        pytest.param("fastapi", [REFUSED], False, id="refused connections"),
        pytest.param("fastapi", [{}], False, id="pushed metrics"),
        pytest.param("fastapi", [], False, id="no servers"),
        pytest.param("kserve", [TIMED_OUT], False, id="a page that the user does not write"),
    ],
)
def test_the_warning_needs_timeouts_of_a_page_that_can_be_replaced(preset, scrapes, warns):
    assert (warn_scrape_timeouts(policy(signals={"preset": preset}), servers(*scrapes)) is not None) is warns


def test_the_warning_names_the_gateway_and_gives_each_kind_of_handler_its_own_remedy():
    warning = warn_scrape_timeouts(policy(signals={"preset": "fastapi"}), servers(TIMED_OUT))
    assert "The gateway sees the arrivals itself" in warning
    assert "blocks the event loop, no endpoint can answer: make it a `def` handler" in warning
    assert "async def metrics" in lines_to_paste()
    assert warning.endswith(lines_to_paste())


def test_plan_the_log_and_the_dashboard_get_the_warning():
    rules = policy(signals={"preset": "fastapi"})
    service = ServiceSnapshot(rules.key, 0.0, tuple(servers(TIMED_OUT)))
    warning = warn_scrape_timeouts(rules, service.instances)
    logged = []
    warnings = MetricWarnings(lambda _, text: logged.append(text))
    warnings.update(rules, service, PolicyMetrics())
    assert warnings.texts() == logged == [f"{rules.key}: warning: {warning}"]
    plan, _ = decide(rules, service, PolicyState())
    assert {"is": "warning", "text": warning} in dashboard_notes(rules, PolicyTick(plan, service), (), InForce())


@pytest.mark.parametrize("path", ["docs/signals.md", "examples/embeddings/service.py"])
def test_the_manual_and_the_example_have_the_lines_of_the_warning(path):
    assert set(lines_to_paste().splitlines()) <= set((ROOT / path).read_text().splitlines())
