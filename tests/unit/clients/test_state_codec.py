"""The stored state document is either decoded in full or ignored."""

import json
from dataclasses import replace

import pytest

from trimtab_common.signals import Signal
from trimtab_controller.clients.state_codec import MAX_BYTES, decode_state, encode_state
from trimtab_controller.model.replicas_state import ReplicasState
from trimtab_controller.model.state import (
    InstanceFault,
    InstanceState,
    OutlierRecord,
    PolicyState,
    RoutingState,
    read_only,
)

KEY, AT = "models/chat", 1_790_000_000.125
ONE = InstanceState("uid-1", 12.3, "http://10.0.0.1:8000", routable=True, known=frozenset({Signal.CPU, Signal.RATE}))
MEMORY = PolicyState(
    at=AT,
    instances=read_only({"pod-1": ONE}),
    routing=RoutingState(
        read_only({"pod-1": 1 / 3}), read_only({"pod-1": OutlierRecord(None, InstanceFault.SLOW, 2.5, AT - 1)})
    ),
)
TEXT = encode_state(KEY, MEMORY)


def changed(**top):
    return json.dumps({**json.loads(TEXT), **top})


def remembered(**fields):
    return changed(memory={**json.loads(TEXT)["memory"], **fields})


def test_state_round_trips():
    assert decode_state(TEXT, KEY, AT) == MEMORY


@pytest.mark.parametrize(
    "text",
    [
        pytest.param("", id="none"),
        pytest.param(TEXT[:-2], id="cut off"),
        pytest.param("[" * 100_000, id="deep"),
        pytest.param(changed(v=2), id="another version"),
        pytest.param(changed(policy="models/other"), id="another policy"),
        pytest.param(remembered(at=AT + 1), id="from the future"),
        pytest.param(remembered(at=None), id="of no time"),
        pytest.param(remembered(at=str(AT)), id="text for a number"),
        pytest.param(remembered(gone=1), id="a field that is gone"),
        pytest.param(remembered(routing={"weights": {"pod-1": float("nan")}, "records": {}}), id="not a number"),
        pytest.param(remembered(routing={"weights": {"pod-1": float("inf")}, "records": {}}), id="infinite"),
        pytest.param(
            remembered(concurrency={**json.loads(TEXT)["memory"]["concurrency"], "limit": True}), id="true for a number"
        ),
    ],
)
def test_invalid_state_document_is_ignored(text):
    assert decode_state(text, KEY, AT) is None


@pytest.mark.parametrize(
    "learned",
    [
        pytest.param({"demand": {"at": AT, "rate": 3.0}, "served": None}, id="of 95a846f"),
        pytest.param({"target": {"at": AT, "unheard": 1}}, id="of a later version"),
    ],
)
def test_replica_state_of_another_version_is_reset(learned):
    replicas = {**json.loads(TEXT)["memory"]["replicas"], "calm_since": AT, **learned}
    found = decode_state(remembered(replicas=replicas), KEY, AT)
    assert found == replace(MEMORY, replicas=ReplicasState(calm_since=AT))


@pytest.mark.parametrize(
    ("stored", "rps", "ceiling"),
    [
        pytest.param({"cliff": None}, 4.0, None, id="a lower bound"),
        pytest.param({"cliff": 600.0}, 3.0, None, id="an unconfirmed ceiling of 0.3"),
        pytest.param({"cliff": 600.0, "has_saturated": True}, 3.0, 3.0, id="measured"),
    ],
)
def test_a_capacity_in_output_tokens_is_migrated_to_requests(stored, rps, ceiling):
    target = {"at": AT, "length": 200.0, "held": 800.0, "errors": 0.02, "revision": "a", **stored}
    hit_rate = {"at": AT, "current": 0.6, "learned": 0.5}
    state = decode_state(remembered(replicas={"target": target, "hit_rate": hit_rate}), KEY, AT).replicas
    assert (state.capacity.capacity / state.request_cost, state.capacity.ceiling) == (rps, ceiling)
    assert (state.capacity.revision, state.load.usual_errors, state.hit_rate.current) == ("a", 0.02, 0.6)


def test_oversized_state_is_not_written():
    many = read_only({"x" * 200 + str(n): ONE for n in range(MAX_BYTES // 200)})
    assert encode_state(KEY, replace(MEMORY, instances=many)) == ""
