"""The scaling state of a fleet whose work waits, across a rollback to 0.11 and another upgrade."""

import json
import os
import subprocess
import sys

import pytest
from support.decide.decide_world import NOTHING, demand_policy, hpa, instance, published, queue, scale, snapshot
from support.eventually import PATIENCE_SECONDS
from support.releases import unpack_release

from trimtab_common.signals import Signal
from trimtab_controller.clients.state_codec import decode_state, encode_state
from trimtab_controller.decide.decide import decide

RULES = demand_policy(40, slo={"latency": "3s"}, concurrency={"perInstance": 1})
SCRAPES = {Signal.SCRAPE_WAIT: 1.0, Signal.SCRAPE_BASELINE: 0.01, Signal.SCRAPE_SUCCESS: 1.0}
SERVERS = [instance(name, rate=1.6, cpu=None, latency=0.5, optional_signals=SCRAPES) for name in "abcd"]
REWRITE = """
import sys
from trimtab_controller.clients.state_codec import decode_state, encode_state
print(encode_state("models/m", decode_state(sys.stdin.read(), "models/m", 1e9)))
"""


def play(state, ticks):
    replicas = []
    for tick in ticks:
        readings = {"hpa": hpa(4, 40), "scale": scale(), "published": published(4), "queue": queue(500, 4)}
        plan, state = decide(RULES, snapshot(SERVERS, at=1000.0 + 15.0 * tick, **readings), state)
        replicas.append(plan.desired_replicas)
    return replicas, state


def test_a_restart_keeps_the_evidence_of_waits():
    _, state = play(NOTHING, range(20))
    restored = decode_state(encode_state("models/m", state), "models/m", 1e9)
    assert (restored.replicas.scrapes.late_replicas, restored.replicas.arrivals.stored_backlog) == (4, 500)


@pytest.mark.integration
def test_the_replicas_survive_a_rollback_and_another_upgrade_without_a_jump(tmp_path):
    _, state = play(NOTHING, range(20))
    root = unpack_release("666efbb1", tmp_path)
    rewritten = subprocess.run(
        [sys.executable, "-c", REWRITE],
        input=encode_state("models/m", state),
        env=os.environ | {"PYTHONPATH": os.pathsep.join(str(root / part) for part in ("controller", "common"))},
        capture_output=True,
        text=True,
        timeout=PATIENCE_SECONDS,
        check=True,
    ).stdout
    assert "scrapes" not in json.loads(rewritten)["memory"]["replicas"]
    restored = decode_state(rewritten, "models/m", 1e9)
    assert restored.replicas.capacity == state.replicas.capacity
    assert play(restored, range(20, 30))[0] == play(state, range(20, 30))[0]
