"""`trimtab plan` beside a running controller prints exactly what the next tick then does."""

import json

import pytest
from virtual_world import IDLE_OFFSET, REPLICAS

from lab.no_skew import NO_SKEW
from trimtab_controller.commands.plan import plan

TICKS = 24
LOAD_CHANGES = {
    1: {"chat-0": {"error_ratio": 0.9}},
    7: {f"chat-{number}": {"latency_seconds": 0.9, "cpu": 0.95, "error_ratio": 0} for number in range(REPLICAS)},
    16: {f"chat-{number}": {"latency_seconds": 0.05, "cpu": 0.3} for number in range(REPLICAS)},
}
"""By tick: one server fails, then all are overloaded, then all recover."""


@pytest.fixture
def controller(world):
    """A controller whose decisions depend on its state: on streaks, ejection times and cooldowns."""
    scaling = {
        "scaleTargetRef": {"name": "chat"},
        "minReplicas": {"from": REPLICAS, "to": 12},
        "maxReplicas": {"from": 6, "to": 20},
        "steps": {"every": "45s", "lowerEvery": "60s"},
    }
    world.write_chat_policy(scaling=scaling, concurrency={"queue": "chat", "adaptive": True})
    running = world.start_controller()
    world.run_ticks(2)
    return running


def run_plan(world, capsys):
    """Return what `trimtab plan -o json` prints for the policy `chat`."""
    assert plan(world.settings(), as_json=True, clock=world.clock, skew=NO_SKEW) == 0
    world.log.attach()  # the command has configured logging for itself
    (chat,) = [one for one in json.loads(capsys.readouterr().out)["plans"] if one["policy"] == world.chat]
    return chat


def decisions(one_plan):
    """Return all that a plan decides. Only the age of samples is left out, as the tick reads them a second later."""
    endpoints = [{**row, "age": None} for row in one_plan["publish"]["endpoints"]]
    return one_plan["changes"], one_plan["holds"], one_plan["hpa"], {**one_plan["publish"], "endpoints": endpoints}


@pytest.mark.slow
def test_plan_prints_exactly_what_the_next_tick_does(world, controller, capsys):
    changed_fields = set()
    for tick in range(TICKS):
        for name, load in LOAD_CHANGES.get(tick, {}).items():
            vars(world.servers[name]).update(load)
        world.advance_to_last_scrape()
        predicted = run_plan(world, capsys)
        world.finish_next_tick()
        assert decisions(predicted) == decisions(controller.last_plan(world.chat)), f"tick {tick}"
        changed_fields |= {change["field"] for change in predicted["changes"]}
    assert changed_fields >= {"weight chat-0", "minReplicas"}, "the scenario must cause changes to predict"


def fail_until_ejection_is_next(world):
    """Make one server fail for one tick. Only the controller's state says that a second one will eject it."""
    world.servers["chat-0"].error_ratio = 0.9
    world.run_ticks(1)
    assert world.weights(world.chat)["chat-0"] > 0


def predicted_state(one_plan, instance):
    return next(row["state"] for row in one_plan["publish"]["endpoints"] if row["instance"] == instance)


@pytest.mark.slow
@pytest.mark.usefixtures("controller")
@pytest.mark.parametrize("skew_seconds", [0, -10], ids=["same clock", "clock behind the last tick"])
def test_plan_continues_from_the_state_of_the_controller(world, capsys, skew_seconds):
    fail_until_ejection_is_next(world)
    world.clock.step_wall_clock(skew_seconds)
    predicted = run_plan(world, capsys)
    world.clock.step_wall_clock(-skew_seconds)
    assert predicted_state(predicted, "chat-0") == "ejected"
    world.run_ticks(1)
    assert world.weights(world.chat)["chat-0"] == 0


def test_a_restarted_controller_decides_what_the_old_one_would_have(world, controller, capsys):
    fail_until_ejection_is_next(world)
    world.advance_to_last_scrape()
    predicted = run_plan(world, capsys)
    seq = world.seq(world.chat)
    controller.stop()

    restarted = world.start_controller()
    assert decisions(restarted.last_plan(world.chat)) == decisions(predicted)
    assert world.weights(world.chat)["chat-0"] == 0
    assert world.seq(world.chat) == seq + 1
    assert world.redis.pttl(f"trimtab:{{{world.chat}}}:state") == (900 - IDLE_OFFSET) * 1000
