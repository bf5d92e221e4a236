"""`status`, `plan` and `explain` name each objective of the SLO, with its measured value."""

from virtual_world import GAUGES

from lab.no_skew import NO_SKEW
from trimtab_controller.commands.explain import explain
from trimtab_controller.commands.plan import plan
from trimtab_controller.commands.status import status


def test_every_command_names_the_violated_objective_and_no_default_latency(world, tmp_path, capsys):
    gauges = GAUGES | {"ttft": "lab_cpu", "itl": "lab_latency"}  # 0.5 and 0.05 on every server
    queries = {signal: {"query": f"max by ($by) ({metric}{{$selector}})"} for signal, metric in gauges.items()}
    signals = {"window": "15s", "freshFor": "10s", **queries}
    world.write_chat_policy(signals=signals, slo={"ttft": "200ms", "itl": "100ms"})
    (world.policies / "plain.yaml").unlink()
    journal = str(tmp_path / "journal")
    world.start_controller(journal=journal)
    settings = world.settings(journal=journal)
    commands = {
        "status": lambda: status(settings, as_json=False, watch_seconds=None, clock=world.clock, skew=NO_SKEW),
        "explain": lambda: explain(settings, "chat", at=None, as_json=False, now=world.clock.now()),
        "plan": lambda: plan(settings, as_json=False, clock=world.clock, skew=NO_SKEW),
    }
    printed = {}
    for name, command in commands.items():
        assert command() == 0
        printed[name] = capsys.readouterr().out
        assert "p95 TTFT 0.5 s, target 0.2 s: violated" in printed[name]
        assert "p95 ITL 0.05 s, target 0.1 s: met" in printed[name]
        assert "target 0.5 s" not in printed[name]
    assert "servers  3 in flight" in printed["status"]
