"""The dashboard's data shows what is in force, and every problem, while a controller runs."""

import json

import pytest
import yaml
from virtual_world import INTERVAL, REPLICAS

pytestmark = pytest.mark.slow


def read(controller, policy=None):
    return json.loads(controller.get("/services" if policy is None else f"/services/{policy}")[1])


def weights_of(service):
    return {row["instance"]: row["weight"] for row in service["instances"]}


def test_rejected_files_are_listed_with_their_line_and_effect_until_they_are_fixed(world, controller):
    world.write_chat_policy(slo={"latency": 500})
    world.write_policy("new", world.plain_spec() | {"routng": {}})
    world.run_ticks(1)

    edited, added = read(controller)["rejected"]
    line = (world.policies / "chat.yaml").read_text().splitlines().index("    latency: 500") + 1
    assert f"chat.yaml:{line}: spec.slo.latency: " in edited["error"]
    assert (edited["has_last_good"], edited["policies"]) == (True, [world.chat])
    assert "routng" in added["error"]
    assert (added["has_last_good"], added["policies"]) == (False, [])
    assert read(controller, world.chat)["rejected"] == [edited]
    assert read(controller, world.plain)["rejected"] == []

    world.write_chat_policy()
    (world.policies / "new.yaml").unlink()
    world.run_ticks(1)
    assert read(controller)["rejected"] == []


def test_the_published_values_are_shown_while_redis_is_down(world, controller):
    weights, limit = world.weights(world.plain), world.limit(world.plain)
    world.to_redis.refuse()
    world.servers["plain-2"].is_up = False
    world.run_ticks(2)

    service = read(controller, world.plain)
    assert weights_of(service) == pytest.approx(weights, abs=1e-4)
    assert service["limit"] == limit
    assert service["instances"][0]["why"].startswith("planned 0%, but not published")
    assert service["notes"][0]["is"] == "not published"
    assert "warning" in [note["is"] for note in service["notes"]]
    (redis,) = service["dependencies"]
    assert (redis["system"], redis["is_down"]) == ("Redis", True)
    assert redis["since"] == pytest.approx(service["at"] - INTERVAL)
    assert "--redis-url" in redis["next_step"]
    assert controller.metric("trimtab_endpoint_weight_ratio", policy=world.plain, instance="plain-2") is None

    world.to_redis.heal()
    world.run_ticks(1)
    service = read(controller, world.plain)
    assert service["dependencies"] == []
    assert service["limit"] == world.limit(world.plain) < limit
    assert weights_of(service)["plain-2"] == 0


def test_the_data_ages_while_prometheus_is_down(world, controller):
    before = read(controller, world.plain)
    assert before["has_fresh_data"]
    assert 0 < before["at"] - before["data_at"] <= 5
    world.to_prometheus.refuse()
    world.run_ticks(2)

    service = read(controller, world.plain)
    assert (service["data_at"], service["has_fresh_data"]) == (before["data_at"], False)
    assert "--prometheus-url" in service["dependencies"][0]["next_step"]


def test_the_last_servers_are_shown_as_down_but_keep_their_requests(world, controller):
    for number in range(REPLICAS):
        world.servers[f"plain-{number}"].is_up = False
    world.run_ticks(2)

    service = read(controller, world.plain)
    assert [row["state"] for row in service["instances"]] == ["down"] * REPLICAS
    assert service["ready_servers"] == 0
    assert service["notes"][0]["is"] == "down"
    assert all(world.weights(world.plain).values())


def test_replica_bounds_and_a_gpu_pool_match_the_cluster(world):
    metadata = {"name": "h100", "namespace": world.namespace}
    pool = {"apiVersion": "trimtab/v1", "kind": "GpuPool", "metadata": metadata, "spec": {"gpus": 7}}
    (world.policies / "pool.yaml").write_text(yaml.safe_dump(pool))
    scaling = {"scaleTargetRef": {"name": "chat"}, "minReplicas": REPLICAS, "maxReplicas": 10}
    world.write_chat_policy(scaling=scaling | {"gpuPool": {"name": "h100", "gpusPerReplica": 1}})
    controller = world.start_controller()
    world.run_ticks(1)

    service = read(controller, world.chat)
    assert (service["min_replicas"], service["max_replicas"]) == world.hpa_bounds() == (REPLICAS, 7)
    (shown,) = service["gpu_pools"]
    assert [(share["policy"], share["granted"]) for share in shown["shares"]] == [(world.chat, 7)]
    assert f"{REPLICAS} of 7 GPUs in use" in shown["summary"]
