"""`trimtab replay` as a command, on saved histories: writing a suggestion, and a service that fails beside others."""

import json
from math import pi, sin

import pytest

from trimtab_common.policy.load import load_paths
from trimtab_controller.cli import main
from trimtab_controller.commands.replay import workers
from trimtab_controller.commands.replay.history_file import HistoryFile
from trimtab_controller.commands.replay.report import SloSource
from trimtab_controller.model.metric_history import Column, MetricHistory

POLICY = """\
apiVersion: trimtab/v1
kind: LoadPolicy
metadata: {name: llm, namespace: models}
spec:
  instances: {selector: {namespace: models, service: llm}}
  signals: {preset: vllm}
  slo: {ttft: 2s}
"""
SCALING = "  scaling: {scaleTargetRef: {name: llm}, minReplicas: 2, maxReplicas: 2}\n"
LOADS = [6.0 + 4.0 * sin(minute * pi / 60) for minute in range(240)]
OVERLOADED = MetricHistory(
    "models/llm",
    1_700_000_040,
    {
        Column.RUNNING: [2.0] * len(LOADS),
        Column.SERVING: [2.0] * len(LOADS),
        Column.RATE: LOADS,
        Column.TTFT: [5.0 if load > 8.0 else 0.3 for load in LOADS],
    },
)


@pytest.fixture
def save(tmp_path, monkeypatch):
    """Write a policy into fleet/, and its overloaded history into the file `history`; return the policy's path."""
    monkeypatch.chdir(tmp_path)

    def save(text):
        path = tmp_path / "fleet" / "llm.yaml"
        path.parent.mkdir()
        path.write_text(text)
        store = HistoryFile(tmp_path / "history")
        store.add_policy(load_paths([path]).policies[0])
        store.add("mark", OVERLOADED)
        return path

    return save


@pytest.mark.slow
def test_write_applies_the_suggestion_and_keeps_json_on_stdout(save, capsys):
    path = save(POLICY + SCALING)
    assert main(["replay", "--from-file=history", "--write", "-o", "json"]) == 0
    printed = capsys.readouterr()
    after = json.loads(printed.out)["services"][0]["suggestion"]["after"]
    assert after >= 3
    assert path.read_text() == POLICY + SCALING.replace("maxReplicas: 2", f"maxReplicas: {after}")
    assert f"wrote `maxReplicas: {after}` to fleet/llm.yaml:8" in printed.err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scaling", "exit_code", "words"),
    [
        pytest.param("", 0, "the policy has no `scaling` section", id="no scaling"),
        pytest.param(SCALING.replace("2, maxReplicas: 2", "&n 2, maxReplicas: *n"), 1, "yourself", id="shared value"),
    ],
)
def test_write_says_when_it_wrote_nothing(save, capsys, scaling, exit_code, words):
    path = save(POLICY + scaling)
    assert main(["replay", "--from-file=history", "--write"]) == exit_code
    printed = "".join(capsys.readouterr())
    assert "nothing was written" in printed
    assert words in printed
    assert path.read_text() == POLICY + scaling


def test_an_unexpected_error_in_one_backtest_does_not_stop_the_others(save):
    policy = load_paths([save(POLICY)]).policies[0].policy
    ragged = MetricHistory(policy.key, OVERLOADED.begins, {**OVERLOADED.columns, Column.SERVING: [2.0]})
    services = [workers.BacktestInput(policy, ragged), workers.BacktestInput(policy, OVERLOADED)]
    options = workers.ReportOptions(slo_sources={policy.key: SloSource.POLICY})
    results = []
    workers.backtest_all(services, options, lambda *result: results.append(result))
    (broken, no_report), (_, report) = results
    assert no_report is None
    assert "the backtest failed" in broken.problems[0]
    assert report.summary.actual_violation_minutes == sum(load > 8.0 for load in LOADS)
