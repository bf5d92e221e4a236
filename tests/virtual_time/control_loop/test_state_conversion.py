"""A running controller converts an earlier release's state with one query, and a converted state costs none."""

import json

import pytest

from trimtab.contract import Keys
from trimtab_common.errors import DependencyError
from trimtab_controller.model.state import STATE_VERSION
from trimtab_controller.observe.metrics_reader import MetricsReader


@pytest.fixture
def former_queries(monkeypatch):
    """The policies whose former rate was asked for. Asking fails while `is_down` is set."""

    class Queries(list):
        is_down = False

    queries = Queries()
    read = MetricsReader.read_former_rates

    def record(reader, policy, at, deadline):
        queries.append(policy.key)
        if queries.is_down:
            raise DependencyError("prometheus", "cannot convert the stored state: no response")
        return read(reader, policy, at, deadline)

    monkeypatch.setattr(MetricsReader, "read_former_rates", record)
    monkeypatch.setattr("trimtab_controller.clients.state_migration.CORRECTED_PRESETS", {2: {None}})
    return queries


def stored_memory(world):
    return json.loads(world.redis.get(Keys(world.chat).state))["memory"]


def test_the_conversion_is_repeated_until_it_succeeds_and_never_after(world, former_queries):
    controller = world.start_controller()
    world.run_ticks(3)
    controller.stop()
    assert former_queries == []

    document = json.loads(world.redis.get(Keys(world.chat).state))
    document["memory"]["version"] = 2
    world.redis.set(Keys(world.chat).state, json.dumps(document))
    former_queries.is_down = True
    controller = world.start_controller()
    world.run_ticks(2)
    assert stored_memory(world)["version"] == 2
    assert "cannot convert the stored state" in json.dumps(controller.last_plan(world.chat))

    former_queries.is_down = False
    former_queries.clear()
    world.run_ticks(4)
    assert (former_queries, stored_memory(world)["version"]) == ([world.chat], STATE_VERSION)
