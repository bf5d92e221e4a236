"""The speed of servers whose requests end together, and the open work of servers whose tasks are polled."""

import pytest
from support.decide.decide_world import hpa, instance, scale, snapshot

from trimtab_common.policy.schema import LoadPolicy
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.snapshot import Known
from trimtab_controller.model.state import PolicyState
from trimtab_controller.model.traffic import EndpointTraffic, Traffic, TrafficTotals

REPLICAS = 4
SLOTS = 8
RUNNING = REPLICAS * SLOTS
BATCH_SECONDS = 120.0
TICK_SECONDS = 15.0
FULL_SERVER = EndpointTraffic(SLOTS)


def play(traffic_at, seconds, *, slo_seconds, slots=SLOTS, cores_at=lambda _: None):
    """Yield each tick's plan and the state of the rule for slots."""
    scaling = {"scaleTargetRef": {"name": "m"}, "minReplicas": {"from": 1, "to": 40}, "maxReplicas": 40, "demand": {}}
    instances = {"selector": {"namespace": "models", "service": "m"}, "endpoint": "http://{pod}:8000"}
    spec = {"instances": instances, "routing": {}, "slo": {"latency": f"{slo_seconds}s"}, "scaling": scaling}
    spec |= {"concurrency": {"perInstance": slots}} if slots else {}
    metadata = {"name": "m", "namespace": "models"}
    rules = LoadPolicy.model_validate(
        {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": metadata, "spec": spec}
    )
    memory = PolicyState()
    for tick in range(int(seconds / TICK_SECONDS)):
        at = tick * TICK_SECONDS
        unmeasured = dict.fromkeys(("rate", "cpu", "latency", "errors"))
        pods = [instance(f"{n}", **unmeasured, cpu_cores=cores_at(at)) for n in range(REPLICAS)]
        fleet = {"hpa": hpa(REPLICAS, 40), "scale": scale(REPLICAS), "traffic": Known(traffic_at(at))}
        plan, memory = decide(rules, snapshot(pods, 1000.0 + at, **fleet), memory)
        yield at, plan, memory.replicas.slots


def traffic(at, completions, seconds_each, server=FULL_SERVER):
    running = REPLICAS * server.running
    totals = TrafficTotals(
        arrivals=completions + running,
        completions=completions,
        busy_seconds=REPLICAS * (server.running - server.ended_tasks) * at,
        completed_seconds=completions * seconds_each,
    )
    return Traffic(totals, running=running, endpoints={f"http://{n}:8000": server for n in range(REPLICAS)})


def batches(at):
    return traffic(at, RUNNING * int(at // BATCH_SECONDS), BATCH_SECONDS)


def test_the_pause_between_batches_is_no_slowdown_and_their_end_no_record():
    speeds = [slots.speed for at, _, slots in play(batches, 1800.0, slo_seconds=200.0) if at >= 4 * BATCH_SECONDS]
    assert all(0.75 < speed.request_seconds / BATCH_SECONDS < 1.35 for speed in speeds)
    assert speeds[-1].fastest_seconds >= BATCH_SECONDS
    assert speeds[-1].peak_rps <= 1.5 * SLOTS / BATCH_SECONDS
    assert speeds[-1].contended_at is None


@pytest.mark.parametrize(
    ("before", "after", "is_kept"),
    [(4.0, 4.0, True), (None, 4.0, True), (4.0, 2.0, False)],
    ids=["same", "first known", "resized"],
)
def test_replicas_that_are_resized_in_place_set_their_own_records(before, after, is_kept):
    def slowing(at):  # requests take 4 s at first, and 5 s after five minutes
        return traffic(at, int(RUNNING * (min(at, 300.0) / 4.0 + max(at - 300.0, 0.0) / 5.0)), 4.0)

    *_, (_, _, slots) = play(slowing, 600.0, slo_seconds=20.0, cores_at=lambda at: before if at < 450.0 else after)
    assert slots.speed.fastest_seconds == pytest.approx(4.0 if is_kept else 5.0, rel=0.1)


def test_a_hang_shows_within_two_batches_but_does_not_discard_the_slots():
    def hanging(at):
        return traffic(at, RUNNING * int(min(at, 1200.0) // BATCH_SECONDS), BATCH_SECONDS)

    speeds = {at: slots.speed for at, _, slots in play(hanging, 1600.0, slo_seconds=200.0)}
    assert speeds[1200.0 + 2 * BATCH_SECONDS].request_seconds >= 1.5 * BATCH_SECONDS
    assert all(speed.contended_at is None for speed in speeds.values())


@pytest.mark.parametrize(("slo_seconds", "grows"), [(25.0, False), (15.0, True)], ids=["a batch", "a queue"])
def test_with_unknown_slots_only_work_beyond_half_of_the_target_adds_replicas(slo_seconds, grows):
    def filling(at):  # requests take 2 s at first, and 10 s once each server has eight of them
        rps = RUNNING / 10.0
        return traffic(at, int(rps * at), 2.0 if at <= 15.0 else 10.0)

    *_, (_, plan, _) = play(filling, 600.0, slo_seconds=slo_seconds, slots=None)
    assert (plan.desired_replicas > REPLICAS) is grows


@pytest.mark.parametrize(("ended_tasks", "grows"), [(5, False), (0, True)], ids=["ended unnoticed", "queued"])
def test_polled_tasks_that_have_probably_ended_are_no_backlog(ended_tasks, grows):
    def polled(at):
        reported = traffic(at, int(0.1 * at), 40.0, EndpointTraffic(6, tasks=6, ended_tasks=5))
        servers = dict.fromkeys(reported.endpoints, EndpointTraffic(6, tasks=6, ended_tasks=ended_tasks))
        return Traffic(reported.totals, running=reported.running, endpoints=servers)

    *_, (_, plan, _) = play(polled, 900.0, slo_seconds=80.0, slots=2)
    assert (plan.demand.backlog.waiting > 0) is grows
