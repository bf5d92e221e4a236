"""The published ranking lists the servers that exist and work, at each tick and in between."""

import json

import pytest
from support.objects import deployment
from virtual_world import REPLICAS

from lab.mocks.proxy import Answer
from lab.no_skew import NO_SKEW
from trimtab_common.kubernetes.watch import WatchEvent
from trimtab_controller.commands.plan import plan

CHAT_PODS = [f"chat-{number}" for number in range(REPLICAS)]


@pytest.fixture(params=["with scaling", "without scaling"])
def _either_policy(request, world):
    if request.param == "without scaling":
        world.write_chat_policy(scaling=None)


def add_pod(world, name, ip, *, ready=True, workload="chat"):
    owner = {"apiVersion": "apps/v1", "kind": "Deployment", "name": workload, "controller": True}
    metadata = {"name": name, "labels": {"app": workload}, "ownerReferences": [owner]}
    spec = deployment(workload, 1)["spec"]["template"]["spec"]
    world.store.create("pods", world.namespace, {"metadata": metadata, "spec": spec}, "test")
    return set_ready(world, name, ip, ready=ready)


def set_ready(world, name, ip, *, ready):
    since = world.clock.now().strftime("%Y-%m-%dT%H:%M:%SZ")
    conditions = [{"type": "Ready", "status": str(ready), "lastTransitionTime": since}]
    world.store.set_status("pods", world.namespace, name, {"phase": "Running", "podIP": ip, "conditions": conditions})
    return world.store.get("pods", world.namespace, name)


def delete_pod(world, name):
    pod = world.store.get("pods", world.namespace, name)
    world.store.delete("pods", world.namespace, name, grace_seconds=0)
    return pod


def notify(world, controller, pod, **event):
    """Deliver a watch event, which the emulator cannot, and let one second pass."""
    controller.app.republisher.watch.record(world.namespace, WatchEvent(pod, **event))
    world.clock.advance(1)


def ticks(controller):
    return sum(controller.metric("trimtab_ticks_total", result=result) for result in ("ok", "held", "failed"))


@pytest.mark.slow
@pytest.mark.usefixtures("_either_policy", "controller")
def test_deleted_pods_leave_the_ranking_while_their_replacement_loads(world):
    for name in CHAT_PODS:
        delete_pod(world, name)
    add_pod(world, "chat-new", "127.0.1.9", ready=False)
    world.run_ticks(1)

    assert world.weights(world.chat) == {}
    assert not world.redis.exists(f"trimtab:{{{world.chat}}}:weights")


@pytest.mark.slow
@pytest.mark.usefixtures("_either_policy", "controller")
def test_a_rollout_is_published_while_prometheus_is_down(world):
    world.to_prometheus.refuse()
    for name in CHAT_PODS:
        delete_pod(world, name)
    add_pod(world, "chat-new", "127.0.1.9")
    world.run_ticks(1)
    rows = world.ranking(world.chat)["endpoints"]
    assert [(row["endpoint"], row["weight"]) for row in rows] == [("http://127.0.1.9:8000", 1.0)]


@pytest.mark.slow
@pytest.mark.usefixtures("_either_policy", "controller")
def test_the_ranking_follows_the_service_to_another_deployment_while_prometheus_is_down(world):
    service = {"metadata": {"name": "chat"}, "spec": {"selector": {"app": "chat"}}}
    world.store.create("services", world.namespace, service, "test")
    add_pod(world, "green-0", "127.0.1.9", workload="green")
    world.run_ticks(1)
    assert sorted(world.weights(world.chat)) == CHAT_PODS

    world.to_prometheus.refuse()
    world.store.merge("services", world.namespace, "chat", {"spec": {"selector": {"app": "green"}}}, "test")
    world.run_ticks(1)
    assert world.weights(world.chat) == {"green-0": 1.0}


@pytest.mark.usefixtures("controller")
def test_a_ranking_that_must_be_kept_still_loses_its_deleted_pods(world):
    kept = world.weights(world.chat)
    remaining_share = 1.0 - kept.pop("chat-0")
    delete_pod(world, "chat-0")
    add_pod(world, "chat-twin", "127.0.1.2")  # chat-1 has this address, and clients reject duplicates
    world.run_ticks(1)
    assert world.weights(world.chat) == pytest.approx({name: kept[name] / remaining_share for name in CHAT_PODS[1:]})
    assert world.redis.zcard(f"trimtab:{{{world.chat}}}:weights") == 2


def test_a_missing_permission_for_services_is_logged_once_and_is_no_outage(world):
    status = json.dumps({"kind": "Status", "code": 403, "reason": "Forbidden", "message": "forbidden"}).encode()
    world.to_kubernetes.behave(Answer(403, status, {}, lambda _, target: "/services" in target))
    controller = world.start_controller()
    world.run_ticks(3)
    (line,) = controller.lines("server discovery")
    assert "add the verb list on services" in line["message"]
    assert controller.lines("problem") == []
    assert sorted(world.weights(world.chat)) == CHAT_PODS


@pytest.mark.slow
def test_a_dead_server_without_a_pod_is_down_until_it_is_scraped_again(world, controller):
    world.servers["plain-1"].is_up = False
    world.run_ticks(2)
    (row,) = [row for row in world.ranking(world.plain)["endpoints"] if row["instance"] == "plain-1"]
    assert (row["state"], row["weight"], world.limit(world.plain)) == ("down", 0, 10)
    assert json.loads(controller.get(f"/services/{world.plain}")[1])["ready_servers"] == 2
    (problem,) = controller.lines("problem")
    assert "1 of 3 servers are down and get no requests, such as plain-1" in problem["message"]

    world.to_prometheus.refuse()
    world.run_ticks(1)
    assert (world.weights(world.plain)["plain-1"], world.limit(world.plain)) == (0, 10)

    world.to_prometheus.heal()
    world.servers["plain-1"].is_up = True
    world.run_ticks(1)
    assert world.weights(world.plain)["plain-1"] > 0
    assert world.limit(world.plain) == 15


@pytest.mark.slow
@pytest.mark.usefixtures("_either_policy", "controller")
def test_no_server_is_dropped_when_all_scrapes_fail(world):
    for server in world.servers.values():
        server.is_up = False
    world.run_ticks(3)
    for policy in (world.chat, world.plain):
        assert sum(weight > 0 for weight in world.weights(policy).values()) == REPLICAS
        assert world.limit(policy) == 15


@pytest.mark.slow
@pytest.mark.usefixtures("_either_policy")
def test_a_change_in_readiness_is_published_without_a_tick_or_prometheus(world, controller):
    ticks_before = ticks(controller)
    kept = world.weights(world.chat) | {"chat-0": 0}
    world.to_prometheus.hang()

    notify(world, controller, set_ready(world, "chat-0", "127.0.1.1", ready=False))
    expected = {name: kept[name] / sum(kept.values()) for name in CHAT_PODS}
    assert world.weights(world.chat) == pytest.approx(expected, abs=0.001)  # the backlogs are compared again
    notify(world, controller, delete_pod(world, "chat-1"), is_deleted=True)
    assert world.weights(world.chat) == {"chat-0": 0, "chat-2": 1}
    notify(world, controller, add_pod(world, "chat-new", "127.0.1.9"))
    assert 0 < world.weights(world.chat)["chat-new"] < 0.5

    assert (ticks(controller), world.limit(world.chat)) == (ticks_before, 15)
    updates = [(line["added"], line["removed"]) for line in controller.lines("ranking updated")]
    assert updates == [([], ["chat-0"]), ([], ["chat-1"]), (["chat-new"], [])]
    moves = controller.app.metrics.history.service(world.chat, world.clock.time())["moves"]
    assert (moves[0]["field"], moves[0]["before"]) == ("weight chat-new", None)

    world.to_prometheus.heal()
    world.finish_next_tick()
    (row,) = [row for row in world.ranking(world.chat)["endpoints"] if row["instance"] == "chat-new"]
    assert "slow start" in row["why"]
    assert controller.lines("bug", "replaced", "tick missed") == []


def test_the_limit_follows_at_once_when_the_last_pod_goes(world, controller):
    for name in CHAT_PODS:
        notify(world, controller, delete_pod(world, name), is_deleted=True)
    assert (world.weights(world.chat), world.limit(world.chat)) == ({}, 0)


def test_a_change_of_an_unrelated_pod_publishes_nothing(world, controller):
    seq = world.seq(world.chat)
    notify(world, controller, add_pod(world, "db-0", "127.0.1.9", workload="db"))
    notify(world, controller, world.store.get("pods", world.namespace, "chat-0"))
    assert world.seq(world.chat) == seq


def test_a_failure_between_ticks_is_logged_and_left_to_the_next_tick(world, controller):
    world.to_redis.refuse()
    notify(world, controller, delete_pod(world, "chat-0"), is_deleted=True)
    assert "ranking, between ticks" in {line["system"] for line in controller.lines("problem")}
    world.to_redis.heal()
    world.finish_next_tick()
    assert sorted(world.weights(world.chat)) == CHAT_PODS[1:]


def test_plan_warns_about_an_llm_whose_pods_cut_streams(world, capsys):
    (world.policies / "plain.yaml").unlink()
    world.write_chat_policy(signals={"preset": "vllm"})
    plan(world.settings(), as_json=True, clock=world.clock, skew=NO_SKEW)
    printed = capsys.readouterr()
    warnings = [text for text in json.loads(printed.out)["warnings"] if "Deployment/chat" in text]
    assert len(warnings) == 3
    assert all(warning in printed.err for warning in warnings)
