"""The stored state document is decoded as far as this release knows it, or ignored if it is invalid."""

import json
from collections.abc import Mapping
from dataclasses import is_dataclass, replace
from enum import Enum
from types import NoneType, UnionType
from typing import Union, get_args, get_origin, get_type_hints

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


def example_of(kind):
    """Return a value of a type, with an item in each container and a record in each optional field."""
    origin, arguments = get_origin(kind), get_args(kind)
    if is_dataclass(kind) or hasattr(kind, "_fields"):
        return kind(**{name: example_of(hint) for name, hint in get_type_hints(kind).items() if name[0] != "_"})
    if origin in (Union, UnionType):
        return example_of(arguments[0])
    if origin in (Mapping, dict):
        return {example_of(arguments[0]): example_of(arguments[1])}
    if origin in (tuple, frozenset):
        return origin(example_of(each) for each in arguments if each is not ...)
    if kind is NoneType:
        return None
    return next(iter(kind)) if issubclass(kind, Enum) else kind(1)


def test_fields_of_a_later_release_are_dropped_alone_at_every_depth():
    def add_field(fields):
        is_mapping = len(fields) == 1
        return fields if is_mapping else fields | {"added_later": {"count": 1}}

    text = encode_state(KEY, example_of(PolicyState))
    later = json.dumps(json.loads(text, object_hook=add_field))
    assert later.count("added_later") > 10
    assert encode_state(KEY, decode_state(later, KEY, AT)) == text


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
    memory = {"at": AT, "replicas": {"target": target, "hit_rate": hit_rate}}
    state = decode_state(json.dumps({"v": 1, "policy": KEY, "memory": memory}), KEY, AT).replicas
    assert (state.capacity.capacity / state.request_cost, state.capacity.ceiling) == (rps, ceiling)
    assert (state.capacity.revision, state.load.usual_errors, state.hit_rate.current) == ("a", 0.02, 0.6)


def test_oversized_state_is_not_written():
    many = read_only({"x" * 200 + str(n): ONE for n in range(MAX_BYTES // 200)})
    assert encode_state(KEY, replace(MEMORY, instances=many)) == ""
