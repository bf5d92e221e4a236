"""Busy pods leave only if their preStop sleep covers their work, and a hold names the settings otherwise."""

from dataclasses import replace

import pytest
from support.decide.decide_world import instance, view

from trimtab_controller.decide.replicas.methods.slots.busy_replicas import open_work_floor
from trimtab_controller.model.codec import decode_snapshot, encode_snapshot
from trimtab_controller.model.reason import Code
from trimtab_controller.model.slots_state import ReplicaSpeed, SlotsState, TrafficCounts, TrafficReading
from trimtab_controller.model.snapshot import Known, ScaleView, ServiceSnapshot
from trimtab_controller.model.traffic import EndpointTraffic, Traffic, TrafficTotals

PODS = 12
FULL_PODS = 3
TWO_REQUESTS = EndpointTraffic(running=2)
TWO_TASKS = EndpointTraffic(running=2, tasks=2)


def floor(drain_seconds, *, longest=200.0, work=TWO_REQUESTS, first=None, finished=100, failed=0, needed=0):
    """Return the floor of 12 pods with 8 slots each, whose requests take 150 s on average."""
    pods = [instance(f"m-{number}") for number in range(PODS)]
    endpoints = {pod.endpoint: work for pod in pods} | {pods[0].endpoint: first or work}
    running = sum(each.running for each in endpoints.values())
    traffic = Traffic(running=running, slots=8, longest_seconds=longest, endpoints=endpoints)
    state = SlotsState(
        TrafficReading(0.0, TrafficTotals(), replicas=PODS),
        spans=(TrafficCounts(seconds=1800, finished=finished, failed=failed),),
        slots=8,
        speed=ReplicaSpeed(request_seconds=150),
    )
    scale = ScaleView(PODS, PODS, drain_seconds=drain_seconds)
    return open_work_floor(view(pods, traffic=Known(traffic), scale=Known(scale)), state, needed)


@pytest.mark.parametrize(
    ("drain_seconds", "situation", "replicas"),
    [
        pytest.param(250, {}, FULL_PODS, id="the sleep covers the longest request"),
        pytest.param(249, {}, PODS, id="without the margin"),
        pytest.param(0, {}, PODS, id="no hook"),
        pytest.param(None, {}, PODS, id="unknown pods"),
        pytest.param(0, {"longest": 30.0}, FULL_PODS, id="short requests need no hook"),
        pytest.param(250, {"work": TWO_TASKS}, PODS, id="no time to fetch a result"),
        pytest.param(280, {"work": TWO_TASKS}, FULL_PODS, id="time to fetch a result"),
        pytest.param(250, {"first": EndpointTraffic(running=9)}, PODS, id="a queue inside one server"),
        pytest.param(375, {"first": EndpointTraffic(running=9)}, 4, id="the sleep covers that queue"),
        pytest.param(900, {"first": EndpointTraffic(running=2, sockets=1)}, PODS, id="a WebSocket may never end"),
        pytest.param(900, {"finished": 19}, PODS, id="too few requests have ended"),
        pytest.param(900, {"failed": 90}, PODS, id="failures show no duration"),
    ],
)
def test_busy_pods_stay_unless_their_work_would_end_in_time(drain_seconds, situation, replicas):
    assert floor(drain_seconds, **situation).replicas == replicas


def test_the_hold_names_its_cost_and_the_settings_that_end_it():
    reason = floor(5, needed=4).reason
    assert reason.code is Code.OpenWork
    assert reason.more == (Code.BusyPodsKept(replicas=8, seconds=200.0, sleep=270, grace=300),)


@pytest.mark.parametrize("work", [TWO_REQUESTS, TWO_TASKS], ids=["requests", "tasks"])
def test_the_advised_sleep_frees_the_pods(work):
    (advice,) = floor(0, work=work).reason.more
    assert floor(advice.values["sleep"], work=work).replicas == PODS - advice.values["replicas"]


@pytest.mark.parametrize(
    ("drain_seconds", "situation"),
    [
        pytest.param(0, {"needed": PODS}, id="the load needs all pods"),
        pytest.param(250, {}, id="the sleep suffices"),
        pytest.param(None, {}, id="unknown pods"),
        pytest.param(0, {"finished": 19}, id="too few requests have ended"),
        pytest.param(0, {"first": replace(TWO_REQUESTS, sockets=1)}, id="a WebSocket"),
    ],
)
def test_no_sleep_is_advised_that_would_free_nothing(drain_seconds, situation):
    assert floor(drain_seconds, **situation).reason.more == ()


@pytest.mark.parametrize("drain_seconds", [None, 0, 300])
def test_the_journal_keeps_the_drain_time(drain_seconds):
    snapshot = ServiceSnapshot("models/m", 0.0, (), scale=Known(ScaleView(2, 2, drain_seconds=drain_seconds)))
    assert decode_snapshot(encode_snapshot(snapshot)).scale == snapshot.scale
