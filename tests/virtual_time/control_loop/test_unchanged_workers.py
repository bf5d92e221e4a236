"""The whole controller beside workers that report no metrics, or metrics that mislead."""

import json

import pytest
from test_bullmq_demand import controller, holds, replicas  # noqa: F401 - a fixture

from lab.no_skew import NO_SKEW
from trimtab_controller.commands.explain_text import Style, format_explanation
from trimtab_controller.commands.plan import plan

SCALING = {"scaleTargetRef": {"name": "chat"}, "minReplicas": 3, "maxReplicas": 10}
SLEEPING = SCALING | {"minReplicas": 0, "idleAfter": "15s"}
LIST = {"backlog": {"list": "tasks"}, "slo": {"latency": "30s"}, "routing": None, "concurrency": None}


@pytest.fixture
def start(world, controller):  # noqa: F811 - the imported fixture
    (world.policies / "plain.yaml").unlink()
    return controller


def dashboard(running, world):
    return json.loads(running.get(f"/services/{world.chat}")[1])


def add_tasks(world, ticks):
    """Add 25 tasks in each tick, of which the workers take 5."""
    for tick in range(ticks):
        world.redis.rpush("tasks", *(f"{world.clock.time()}-{tick}-{number}" for number in range(25)))
        world.redis.lpop("tasks", 5)
        world.run_ticks(1)


@pytest.mark.slow(except_for=["with routing"])
@pytest.mark.parametrize("routing", [None, {}], ids=["bare", "with routing"])
def test_a_list_without_metrics_scales_without_prometheus(world, start, routing):
    world.write_policy("chat", LIST | {"scaling": SCALING, "routing": routing})
    world.to_prometheus.refuse()
    running = start()
    add_tasks(world, 6)
    assert world.hpa_bounds()[0] > 3
    assert running.lines("problem") == []
    assert running.get("/readyz")[0] == 200


def test_the_reports_show_a_late_backlog_and_its_calculation(world, start, tmp_path, capsys):
    world.write_policy("chat", LIST | {"scaling": SCALING})
    world.to_prometheus.refuse()
    running = start(journal=str(tmp_path / "journal"))
    add_tasks(world, 6)

    shown = dashboard(running, world)
    assert (shown["backlog"]["waiting"], shown["standing"]["is"], shown["has_fresh_data"]) == (120, "over", True)
    assert "covers only the wait" in shown["standing"]["text"]
    assert shown["backlog"]["arriving_rps"] == pytest.approx(25 / 15)

    (journal,) = (tmp_path / "journal").iterdir()
    record = [row for row in map(json.loads, journal.read_text().splitlines()) if "inputs" in row][-1]
    explained = format_explanation({"record": record, "age_seconds": 0.0, "since": []}, Style())
    assert f"backlog: {record['backlog']['waiting']} waiting" in explained
    assert "tasks/s (measured)" in explained
    assert "requests/s" not in explained

    assert plan(world.settings(), as_json=False, clock=world.clock, skew=NO_SKEW) == 0
    printed = capsys.readouterr().out
    assert "  backlog: 120 waiting" in printed
    assert "  demand: " in printed
    assert ": violated (covers only the wait" in printed


def test_a_task_that_came_and_went_between_two_ticks_keeps_workers_without_metrics_awake(world, start):
    world.write_policy("chat", LIST | {"scaling": SLEEPING})
    start()
    for _ in range(5):
        world.redis.rpush("tasks", "task")
        world.redis.lpop("tasks")
        world.run_ticks(1)
    assert replicas(world) > 0
    world.run_ticks(4)
    assert replicas(world) == 0


def test_metrics_that_stay_at_zero_do_not_stop_busy_workers(world, start):
    world.write_chat_policy(**LIST, scaling=SLEEPING)
    world.run_ticks(1)  # Prometheus has scraped the zeros
    running = start()
    world.run_ticks(5)
    assert replicas(world) > 0
    assert "have never counted a task" in holds(running, world)


def test_full_workers_beside_an_empty_list_do_not_meet_the_slo(world, start):
    world.write_chat_policy(**LIST, scaling=SCALING)
    for server in world.servers.values():
        server.rps = server.latency_seconds = 1.0
    world.redis.rpush("tasks", "task")  # a list that has never been seen has no verdict either
    running = start()
    world.redis.lpop("tasks")
    assert dashboard(running, world)["standing"]["is"] == "kept"
    world.run_ticks(4)
    standing = dashboard(running, world)["standing"]
    assert standing["is"] == "unknown"
    assert "tasks probably wait unseen" in standing["text"]
