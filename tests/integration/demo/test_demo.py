"""The demo, with a shortened script, an emulated API server and a fake controller."""

import json
import os
import signal
import sys
import threading
from pathlib import Path

import pytest
from support.eventually import eventually

from lab import process
from lab.demo import command, scenario
from lab.demo.environment import DemoEnvironment
from lab.load import Phase
from lab.process import LabError, Process
from trimtab_controller.errors import ConfigError

pytestmark = pytest.mark.realtime
STAND_IN = Path(__file__).with_name("stand_in.py")
PHASES = tuple(
    Phase(phase.name, seconds, 25.0) for phase, seconds in zip(scenario.PHASES, (0.5, 1.0, 3.5, 1.0), strict=True)
)


@pytest.fixture
def stages(monkeypatch):
    made = []

    def start_stand_in(self, port):
        made.append(self)
        self.listen = "127.0.0.1:9"
        self.policies.mkdir()
        command = [sys.executable, str(STAND_IN), self.redis.url, str(self.cluster.kubeconfig), str(port)]
        self.controller = Process.start("stand-in", command, log=self.folder / "err.log", stdout=self.decisions)
        self._stack.callback(self.controller.stop)
        eventually(lambda: self.ranking() is not None)

    monkeypatch.setattr(DemoEnvironment, "_start_controller", start_stand_in)
    monkeypatch.setattr("lab.demo.environment.find_binaries", lambda: "none for this test")
    monkeypatch.setattr(scenario, "PHASES", PHASES)
    return made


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


def test_demo_finishes_and_leaves_no_process_running(stages, left_running, tmp_path, capsys):
    status = command.demo_main(str(tmp_path / "out.json"), keep=False)
    result = json.loads((tmp_path / "out.json").read_text())
    assert status == (0 if result["ok"] else 1)
    by_name = {check["name"]: check["ok"] for check in result["checks"]}
    assert by_name["the limit changed at least once"]
    assert by_name["the HPA's bounds changed at least once"]
    assert [phase["phase"] for phase in result["phases"]] == [phase.name for phase in PHASES]
    counts = {result["overall"][side]["count"] for side in scenario.SIDES}
    assert len(counts) == 1
    assert counts.pop() > 80
    assert result["kubernetes"] == "emulated"
    assert [result["overall"][side]["failed"] for side in scenario.SIDES] == [0, 0, 0]
    text = capsys.readouterr().out
    assert "limit 32 -> 40 (the stand-in says so)" in text
    assert "minReplicas 4 -> 5 (the stand-in says so)" in text
    assert left_running() == []
    assert not stages[0].folder.exists()


def test_the_real_controller_ranks_the_demo_fleet_and_creates_its_hpa(tmp_path):
    def measured_latencies():
        return [row["latency"] for row in stage.ranking()["endpoints"] if row["latency"] is not None]

    with DemoEnvironment(tmp_path, lambda _line: None) as stage:
        stage.start_load((Phase("steady", 60.0, 40.0),))
        eventually(lambda: len(measured_latencies()) == scenario.REPLICAS and stage.hpa())
        assert stage.hpa()["spec"]["minReplicas"] == scenario.REPLICAS


def interrupt_when(condition, number):
    def wait_and_send():
        eventually(condition)
        os.kill(os.getpid(), number)

    thread = threading.Thread(target=wait_and_send, daemon=True)
    thread.start()
    return thread


@pytest.mark.parametrize(
    ("number", "keep", "status"),
    [
        pytest.param(signal.SIGINT, False, 130, id="Ctrl-C while it plays"),
        pytest.param(signal.SIGTERM, False, 143, id="TERM while it plays"),
        pytest.param(signal.SIGINT, True, None, id="Ctrl-C ends --keep"),
    ],
)
def test_an_interrupt_cleans_up(stages, left_running, capsys, number, keep, status):
    handler = signal.getsignal(number)

    def moment():
        rows = stages[0].folder / ("kept.jsonl" if keep else "requests.jsonl") if stages else None
        return rows is not None and rows.exists() and rows.stat().st_size > 0  # so all has been said

    thread = interrupt_when(moment, number)
    got = command.demo_main(None, keep=keep)
    thread.join()
    assert got == status or (status is None and got in {0, 1})
    assert left_running() == []
    assert signal.getsignal(number) is handler
    if keep:
        assert f"Prometheus:    {stages[0].prometheus.url}" in capsys.readouterr().out


def test_crashed_component_ends_the_demo_with_one_message(stages, left_running):

    def kill_it():
        eventually(lambda: bool(stages) and stages[0].rows.exists())
        stages[0].controller.kill()

    thread = threading.Thread(target=kill_it, daemon=True)
    thread.start()
    with pytest.raises(LabError, match="stand-in ended with status -9"):
        command.demo_main(None, keep=False)
    thread.join()
    assert left_running() == []


def test_unwritable_output_file_is_reported_before_anything_starts(stages, tmp_path):
    with pytest.raises(ConfigError, match=r"--json .*missing/out\.json: No such file"):
        command.demo_main(str(tmp_path / "missing" / "out.json"), keep=False)
    assert not stages
