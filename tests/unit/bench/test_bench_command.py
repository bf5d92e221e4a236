"""Every benchmark starts, and only a regression makes it exit with 1."""

from functools import partial

import pytest

from bench.__main__ import SCENARIOS, main
from lab.simulations.report import Report

BUSY = 1000.0


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_each_scenario_prints_its_help(scenario, capsys):
    with pytest.raises(SystemExit, match="0"):
        main([scenario, "--help"])
    assert scenario in capsys.readouterr().out


@pytest.mark.parametrize(
    ("record", "load", "exit_code", "verdict"),
    [
        (Report.check, BUSY, 1, "REGRESSION"),
        (Report.check_timing, 0.0, 1, "REGRESSION"),
        (Report.check_timing, BUSY, 0, "busy machine"),
        (partial(Report.check_average, scenes=20), BUSY, 1, "REGRESSION"),
        (partial(Report.check_average, scenes=19), 0.0, 0, "few scenes"),
        (Report.goal, 0.0, 0, "unmet goal"),
    ],
)
def test_every_miss_is_printed_and_only_a_regression_fails(monkeypatch, capsys, record, load, exit_code, verdict):
    monkeypatch.setattr("os.getloadavg", lambda: (load, load, load))
    report = Report("a benchmark")
    record(report, "missed", 2, "<= 1", ok=False)
    record(report, "met", 1, "<= 1", ok=True)
    assert report.finish() == exit_code
    assert verdict in capsys.readouterr().out
