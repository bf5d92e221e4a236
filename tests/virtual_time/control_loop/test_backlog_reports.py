"""`status`, `plan`, `explain`, the metrics and the dashboard report the same verdict on a backlog."""

import json

import pytest
from test_unchanged_workers import LIST, SCALING, controller, dashboard, start  # noqa: F401 - fixtures

from lab.no_skew import NO_SKEW
from trimtab_controller.commands.explain import explain
from trimtab_controller.commands.plan import plan
from trimtab_controller.commands.status import status

POLICY = LIST | {"slo": {"latency": "40s"}, "scaling": SCALING}
SCHEDULER_MESSAGE = "0/3 nodes are available: 3 Insufficient nvidia.com/gpu"


@pytest.fixture
def running(world, start, tmp_path):  # noqa: F811 - the imported fixture
    world.write_policy("chat", POLICY)
    return start(journal=str(tmp_path / "journal"))


@pytest.fixture
def run(world, tmp_path, capsys):
    """Return a function that runs a command, and returns its output."""

    def run_command(name, *, as_json=False):
        settings = world.settings(journal=str(tmp_path / "journal"))
        if name == "explain":
            explain(settings, world.chat, at=None, as_json=as_json, now=world.clock.now())
        elif name == "plan":
            plan(settings, as_json=as_json, clock=world.clock, skew=NO_SKEW)
        else:
            status(settings, as_json=as_json, watch_seconds=None, clock=world.clock, skew=NO_SKEW)
        output = capsys.readouterr().out
        return json.loads(output) if as_json else output

    return run_command


@pytest.mark.slow(except_for=["unknown"])
@pytest.mark.parametrize(
    ("ticks", "bounds", "verdict", "exported"),
    [
        pytest.param(1, (0, 15), "met", 15, id="met"),
        pytest.param(3, (30, 45), "unknown", None, id="unknown"),
        pytest.param(4, (45, 60), "violated", 45, id="violated"),
    ],
)
def test_all_reports_agree_on_the_bounds_of_the_wait_and_on_the_verdict(
    world, running, run, ticks, bounds, verdict, exported
):
    world.redis.rpush("tasks", "task")
    world.run_ticks(ticks)

    summary = f"oldest wait {bounds[0]} to {bounds[1]} s, target 40 s: {verdict}"
    for command in ("status", "plan", "explain"):
        assert summary in run(command), command
    violated = {"met": False, "unknown": None, "violated": True}[verdict]
    for report in (
        dashboard(running, world)["slo"],
        run("status", as_json=True)["policies"][0]["slo"],
        run("plan", as_json=True)["plans"][0]["level"],
        run("explain", as_json=True)["record"]["slo"],
    ):
        (objective,) = report["objectives"]
        assert (objective["measured"], objective["upper_bound"]) == bounds
        assert (objective["is_lower_bound"], objective["violated"]) == (True, violated)
    labels = {"policy": world.chat, "objective": "latency"}
    assert running.metric("trimtab_slo_violated", **labels) == violated
    assert running.metric("trimtab_slo_measured_seconds", **labels) == exported


@pytest.mark.usefixtures("running")
def test_status_shows_the_backlog_and_does_not_ask_to_drop_its_target(world, run):
    world.redis.rpush("tasks", "task")
    world.run_ticks(1)
    output = run("status")
    assert "  backlog  1 waiting" in output
    assert "cannot be measured" not in output


@pytest.mark.usefixtures("running")
def test_unschedulable_pods_are_named_with_the_reason_of_the_scheduler(world, run):
    condition = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": SCHEDULER_MESSAGE}
    pods = world.store.list("pods", world.namespace)
    names = sorted(pod["metadata"]["name"] for pod in pods if pod["metadata"]["labels"]["app"] == "chat")[:2]
    for name in names:
        world.store.set_status("pods", world.namespace, name, {"phase": "Pending", "conditions": [condition]})
    world.redis.rpush("tasks", "task")
    world.run_ticks(4)

    sentence = f"2 pods, such as {names[0]}, are unschedulable: {SCHEDULER_MESSAGE}"
    assert f"  pods     {sentence}" in run("status")
    assert f"  pods: {sentence}" in run("explain")
    assert run("status", as_json=True)["policies"][0]["scale"]["unschedulable"]["pods"] == 2


def test_a_controller_that_needs_no_prometheus_does_not_report_it_as_down(world, running):
    world.run_ticks(1)
    assert running.metric("trimtab_dependency_up", system="Redis") == 1
    assert running.metric("trimtab_dependency_up", system="Prometheus") is None
