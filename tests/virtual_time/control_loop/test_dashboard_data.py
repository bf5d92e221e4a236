"""The dashboard's data shows what is in force, and every problem, while a controller runs."""

import json

import pytest
import yaml
from virtual_world import INTERVAL, REPLICAS

from trimtab_common.errors import Unreachable
from trimtab_controller.observe.prometheus.client import PrometheusServer

pytestmark = pytest.mark.slow


def read(controller, policy=None):
    return json.loads(controller.get("/services" if policy is None else f"/services/{policy}")[1])


def weights_of(service):
    return {row["instance"]: row["weight"] for row in service["instances"]}


def changes_of(rows):
    return sorted((row["field"], row["before"] or 0, row["after"] or 0) for row in rows)


def logged_changes(controller, policy):
    decisions = (line for line in controller.lines("decision") if line["policy"] == policy)
    return [change for line in decisions for change in line["changes"]]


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


@pytest.mark.parametrize("mode", ["enforce", "observe"])
def test_the_recent_changes_are_the_logged_decisions(world, mode):
    world.write_chat_policy(mode=mode)
    controller = world.start_controller()
    world.servers["chat-0"].error_ratio = 0.9
    world.run_ticks(4)

    logged = logged_changes(controller, world.chat)
    assert "weight chat-0" in [change["field"] for change in logged if change["before"]]
    assert changes_of(read(controller, world.chat)["moves"]) == changes_of(logged)


@pytest.mark.parametrize("is_emptied", [True, False])
def test_a_change_during_an_outage_of_redis_is_reported_once_it_is_published(world, controller, is_emptied):
    weight, limit = world.weights(world.plain)["plain-2"], world.limit(world.plain)
    world.to_redis.refuse()
    world.servers["plain-2"].is_up = False
    world.run_ticks(3)
    if is_emptied:
        world.redis.flushall()
    world.to_redis.heal()
    controller.clear_log()
    world.run_ticks(1)

    service = read(controller, world.plain)
    rows = changes_of(row for row in service["moves"] if row["at"] == service["at"])
    assert rows == changes_of(logged_changes(controller, world.plain))
    assert ("limit", limit, world.limit(world.plain)) in rows
    assert ("weight plain-2", pytest.approx(weight, abs=1e-4), 0) in rows


def test_published_values_expire_during_a_long_outage_of_redis(world):
    world.write_policy("plain", world.plain_spec() | {"routing": {"validFor": "40s"}})
    controller = world.start_controller()
    world.to_redis.refuse()
    world.run_ticks(2)
    assert read(controller, world.plain)["limit"] == world.limit(world.plain)
    world.run_ticks(1)

    service = read(controller, world.plain)
    assert (service["limit"], set(weights_of(service).values())) == (None, {None})
    assert "have expired" in service["notes"][0]["text"]


def test_a_full_redis_is_reported_without_the_hash_of_a_script(world, controller):
    world.redis.config_set("maxmemory", 1)
    try:
        world.run_ticks(1)
    finally:
        world.redis.config_set("maxmemory", 0)

    service = read(controller, world.plain)
    assert "maxmemory" in service["dependencies"][0]["error"]
    assert "script" not in json.dumps(service)


@pytest.mark.parametrize(("name", "ready_servers", "note"), [("plain", 0, "down"), ("chat", REPLICAS, "warning")])
def test_failing_scrapes_are_reported_while_the_samples_are_still_fresh(world, name, ready_servers, note):
    policy = f"{world.namespace}/{name}"
    spec = yaml.safe_load((world.policies / f"{name}.yaml").read_text())["spec"]
    spec["signals"] = world.plain_spec()["signals"] | {"window": "60s", "freshFor": "60s"}
    world.write_policy(name, spec)
    controller = world.start_controller()
    assert read(controller, policy)["standing"]["is"] == "kept"
    for number in range(REPLICAS):
        world.servers[f"{name}-{number}"].is_up = False
    world.run_ticks(1)

    service = read(controller, policy)
    assert (service["standing"]["is"], service["ready_servers"]) == ("unknown", ready_servers)
    assert (service["notes"][0]["is"], service["has_fresh_data"]) == (note, True)
    assert "Status > Targets" in service["notes"][0]["text"]


@pytest.mark.parametrize("failing", ["own", "shared"])
def test_an_outage_of_prometheus_is_shown_only_for_the_services_that_read_it(world, failing):
    own = world.second_link_to_prometheus()
    spec = world.plain_spec()
    spec["signals"]["prometheus"] = f"http://{own.address}"
    world.write_policy("plain", spec)
    controller = world.start_controller()
    link, blind, other = (
        (own, world.plain, world.chat) if failing == "own" else (world.to_prometheus, world.chat, world.plain)
    )
    link.refuse()
    world.run_ticks(1)

    (outage,) = read(controller, blind)["dependencies"]
    assert ("signals.prometheus" if failing == "own" else "--prometheus-url") in outage["next_step"]
    assert read(controller, other)["dependencies"] == []
    overview = read(controller)
    assert overview["dependencies"] == ([] if failing == "own" else [outage])
    assert [each["policy"] for each in overview["services"] if each["own_dependencies"]] == [blind] * (failing == "own")

    link.heal()
    world.run_ticks(1)
    assert read(controller, blind)["dependencies"] == []


def test_an_outage_of_kubernetes_is_not_shown_for_a_service_that_does_not_need_it(world, controller):
    world.to_kubernetes.refuse()
    world.run_ticks(1)
    assert [each["system"] for each in read(controller, world.chat)["dependencies"]] == ["Kubernetes"]
    assert read(controller, world.plain)["dependencies"] == []


def test_the_age_of_the_data_stays_true_wherever_in_a_tick_prometheus_stops(world, controller, monkeypatch):
    answer = PrometheusServer.read
    queries = []

    def answer_at_first(server, query, *args):
        queries.append(query)
        if len(queries) > answered:
            raise Unreachable("Prometheus", "connection refused")
        return answer(server, query, *args)

    monkeypatch.setattr(PrometheusServer, "read", answer_at_first)
    for answered in range(1, 8):
        queries.clear()
        world.run_ticks(1)
        for service in read(controller)["services"]:
            assert service["at"] - service["data_at"] < (answered + 1) * INTERVAL
