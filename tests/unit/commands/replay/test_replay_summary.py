"""`trimtab replay` without a service's name: one row each, from worker processes, and the matching `init` command."""

import io
import json
import os
import shlex
import threading
from dataclasses import replace
from types import MappingProxyType

import pytest
from support.eventually import PATIENCE_SECONDS
from support.history_world import past, policy, report

from trimtab_common.policy.base import Slo
from trimtab_common.policy.files import PolicyFile
from trimtab_common.policy.load import load_files
from trimtab_controller.cli import main
from trimtab_controller.commands.init.choice_flags import parse_choice_flags
from trimtab_controller.commands.replay import workers
from trimtab_controller.commands.replay.history_file import HistoryFile
from trimtab_controller.commands.replay.init_command import format_init_command
from trimtab_controller.commands.replay.progress import CLEAR_LINE, StatusLine
from trimtab_controller.commands.replay.report import SloSource
from trimtab_controller.commands.replay.summary import Basis, summarize
from trimtab_controller.model.snapshot import HpaSpec, HpaView, ResourceTarget

POLICY = """\
apiVersion: trimtab/v1
kind: LoadPolicy
metadata: {{name: {name}, namespace: models}}
spec:
  instances: {{selector: {{service: {name}}}}}
  signals: {{preset: vllm}}
  slo: {{ttft: 2s}}
  scaling: {{scaleTargetRef: {{name: {name}}}}}
"""
SLO = Slo(ttft="1500ms", quantile="p99", errors="2%")
HISTORY = past(days=0.02, ran=8)
AUTOSCALER = HpaView(HpaSpec("Deployment", "llm", 2, 8, (ResourceTarget("cpu", 80),)), "llm")
OPTIONS = workers.ReportOptions(slo_sources={"models/llm": SloSource.POLICY})


@pytest.fixture
def replay(tmp_path, monkeypatch, capsys):
    """Run the command on a saved history of services that each have an HPA, and return its output."""
    monkeypatch.chdir(tmp_path)

    def run(services, *arguments):
        store = HistoryFile(tmp_path / "history")
        for name in services:
            store.add_policy(load_files([PolicyFile(name, POLICY.format(name=name).encode())]).policies[0])
            store.add_scaler(f"models/{name}", AUTOSCALER)
            store.add("mark", replace(HISTORY, policy=f"models/{name}"))
        assert main(["replay", "--from-file=history", *arguments]) == 0
        return capsys.readouterr().out

    return run


def test_several_services_with_an_autoscaler_are_all_evaluated(replay):
    services = json.loads(replay(["chat", "code"], "-o", "json"))["services"]
    assert [service["runs"]["hpa"] is not None for service in services] == [True, True]


def test_the_summary_has_no_details_and_ends_with_the_init_command(replay):
    printed = replay(["chat"])
    header, row, *_, last = printed.splitlines()
    assert "with Trimtab at most" in header
    assert row.startswith("models/chat")
    assert row.endswith("limit not seen")
    assert "it may save much more" in " ".join(printed.split())
    assert "replica capacity" not in printed
    assert last == "trimtab init --enforce=chat --slo=ttft=2s --replicas=2-8 --image=IMAGE"


def test_a_named_service_gets_its_details_with_the_best_fixed_target(replay):
    printed = replay(["chat", "code"], "code")
    assert printed.startswith("models/code:")
    assert "best fixed target" in printed


def test_a_result_is_delivered_while_the_next_history_is_still_read():
    is_delivered = threading.Event()

    def services():
        annotated = replace(AUTOSCALER, annotations=MappingProxyType({"trimtab/policy": "llm"}))
        yield workers.BacktestInput(policy(), HISTORY, annotated)
        assert is_delivered.wait(PATIENCE_SECONDS)

    reports = []
    workers.backtest_all(services(), OPTIONS, lambda _, report: (reports.append(report), is_delivered.set()))
    assert reports[0].summary.policy == "models/llm"


def test_the_first_service_has_its_row_before_a_second_backtest_starts():
    reports = []

    def services():
        yield from [workers.BacktestInput(policy(), HISTORY)] * 2
        assert reports

    workers.backtest_all(services(), OPTIONS, lambda _, report: reports.append(report))
    assert len(reports) == 2


class Fatal:
    """Ends the worker that receives it."""

    def __reduce__(self):
        return os._exit, (1,)


def test_a_killed_worker_is_reported_for_each_service_that_it_affects():
    services = [workers.BacktestInput(policy(), HISTORY, Fatal()) for _ in range(workers.MAX_WORKERS + 2)]
    workers.backtest_all(services, OPTIONS, lambda *_: None)
    assert all("a worker process was killed" in service.problems[0] for service in services)


def test_the_status_line_makes_way_for_a_row(monkeypatch):
    terminal = io.StringIO()
    terminal.isatty = lambda: True
    monkeypatch.setattr("sys.stderr", terminal)
    line = StatusLine()
    line.show("reading")
    with line.hidden():
        terminal.write("row\n")
    assert terminal.getvalue().split(CLEAR_LINE) == ["", "reading", "row\n", "reading"]


@pytest.fixture(scope="module")
def summary():
    return summarize(report(policy(minReplicas=3, maxReplicas=9).with_slo(SLO), HISTORY))


def test_the_init_command_gives_each_service_what_was_assumed_for_it(summary):
    other = replace(summary, policy="b/code", assumptions=replace(summary.assumptions, objectives={"latency": "1m"}))
    doubtful = replace(summary, policy="b/odd", basis=Basis.DOUBTFUL)
    command = format_init_command([summary, other, doubtful], ["models/llm", "b/llm", "b/code", "b/odd"], ["it's"])
    words = [word.partition("=") for word in shlex.split(command.replace("\\\n", ""))]

    def values(flag):
        return [value for name, _, value in words if name == flag]

    flags = parse_choice_flags(values("--enforce"), values("--slo"), values("--replicas"))
    assert values("--namespace") == ["it's"]
    assert flags.enforce == ("models/llm", "code")
    assert flags.replicas == {"models/llm": (3, 9), "code": (3, 9)}
    assert Slo(**flags.slo["models/llm"]) == SLO
    assert flags.slo["code"] == {"latency": "1m"}


def test_there_is_no_init_command_without_a_simulated_service(summary):
    assert not format_init_command([replace(summary, assumptions=None)], [summary.policy], [])
