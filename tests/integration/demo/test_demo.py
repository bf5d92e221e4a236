"""The demo, with an emulated API server: once in full, and with shortened phases for the ways in which it stops."""

import json
import signal
import threading
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest
from support.eventually import eventually

from lab import process
from lab.demo import command, scenario
from lab.demo.environment import DemoEnvironment
from lab.demo.fleets import TwinFleets
from lab.demo.workload import generate_turns
from lab.process import LabError
from trimtab_common.errors import ConfigError

pytestmark = pytest.mark.realtime


@pytest.fixture
def environments(monkeypatch):
    """The environments that the demo has created."""
    created = []

    def create(*arguments):
        created.append(DemoEnvironment(*arguments))
        return created[-1]

    monkeypatch.setattr(command, "DemoEnvironment", create)
    monkeypatch.setattr("lab.demo.environment.find_binaries", lambda: "none for this test")
    return created


@pytest.fixture
def left_running(monkeypatch):
    """Asks which of the processes that were started since then are still there."""
    started = []
    add = process._guard.add

    def note(group):
        started.append(group)
        add(group)

    monkeypatch.setattr(process._guard, "add", note)

    def left():
        assert started
        return [pid for pid in started if Path(f"/proc/{pid}").exists()]

    return left


@pytest.mark.timeout(400)
@pytest.mark.release
def test_demo_passes_ends_with_its_verdict_and_leaves_no_process_running(environments, left_running, tmp_path, capsys):
    status = command.demo_main(str(tmp_path / "out.json"), keep=False)
    output = capsys.readouterr().out
    assert status == 0, output
    assert output.splitlines()[-1].startswith("PASSED, on simulated servers")
    assert len(output.splitlines()) < 90
    result = json.loads((tmp_path / "out.json").read_text())
    assert result["kubernetes"] == "emulated"
    sent = Counter(turn.phase for turn in generate_turns(scenario.PHASES, scenario.SEED))
    for side in scenario.SIDES:
        assert {phase["phase"]: phase[side]["requests"] for phase in result["phases"]} == sent
    assert left_running() == []
    assert not environments[0].folder.exists()


def interrupt_in(monkeypatch, owner, name, number):
    """Send a signal at the start of each call of a function, and return the list of the calls that went on."""
    function = getattr(owner, name)
    completed = []

    def interrupted(*arguments):
        signal.raise_signal(number)
        completed.append(function(*arguments))
        return completed[-1]

    monkeypatch.setattr(owner, name, interrupted)
    return completed


@pytest.mark.parametrize(
    ("number", "keep", "status"),
    [
        pytest.param(signal.SIGINT, False, 130, id="Ctrl-C while it plays"),
        pytest.param(signal.SIGTERM, False, 143, id="TERM while it plays"),
        pytest.param(signal.SIGINT, True, None, id="Ctrl-C ends --keep"),
    ],
)
def test_an_interrupt_cleans_up(environments, left_running, capsys, monkeypatch, number, keep, status):
    if keep:
        monkeypatch.setattr(
            scenario, "PHASES", tuple(replace(phase, seconds=0.5, rate=2.0) for phase in scenario.PHASES)
        )
    handler = signal.getsignal(number)
    owner, name = (command, "_format_instructions") if keep else (TwinFleets, "read_states")
    completed_calls = interrupt_in(monkeypatch, owner, name, number)
    completed_shutdowns = interrupt_in(monkeypatch, TwinFleets, "close", number)
    got = command.demo_main(None, keep=keep)
    assert completed_calls
    assert completed_shutdowns
    assert got == status or (status is None and got in {0, 1})
    assert left_running() == []
    assert signal.getsignal(number) is handler
    if keep:
        assert f"Prometheus: {environments[0].prometheus.url}" in capsys.readouterr().out


def test_crashed_component_ends_the_demo_with_one_message(environments, left_running):

    def kill_it():
        eventually(lambda: bool(environments) and (environments[0].folder / "requests.jsonl").exists())
        environments[0].controller.kill()

    thread = threading.Thread(target=kill_it, daemon=True)
    thread.start()
    with pytest.raises(LabError, match="the controller ended with status -9"):
        command.demo_main(None, keep=False)
    thread.join()
    assert left_running() == []


def test_unwritable_output_file_is_reported_before_anything_starts(environments, tmp_path):
    with pytest.raises(ConfigError, match=r"--json .*missing/out\.json: No such file"):
        command.demo_main(str(tmp_path / "missing" / "out.json"), keep=False)
    assert not environments
