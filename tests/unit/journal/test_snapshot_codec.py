"""The journal records every field of a snapshot, without secrets or bulk, so that replay repeats the decisions."""

import json
from collections.abc import Mapping
from dataclasses import asdict, fields, is_dataclass, replace
from types import UnionType
from typing import Any, Union, get_args, get_origin, get_type_hints

import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st

from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.signals import Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.codec import decode_snapshot, encode_snapshot
from trimtab_controller.model.redaction import MAX_TOTAL_SIZE
from trimtab_controller.model.sample import Fresh
from trimtab_controller.model.snapshot import (
    Condition,
    HpaSpec,
    HpaView,
    Instance,
    Known,
    Published,
    QueueView,
    Reading,
    ResourceTarget,
    ScaleView,
    ServiceSnapshot,
)
from trimtab_controller.model.state import PolicyState
from trimtab_controller.model.tick import PolicyTick
from trimtab_controller.model.tick_record import decision_detail, decision_summary
from trimtab_controller.replay.journal_replay import has_inputs, replay, snapshot_of

POLICY = LoadPolicy.model_validate(
    {
        "apiVersion": "trimtab/v1",
        "kind": "LoadPolicy",
        "metadata": {"name": "llm", "namespace": "models"},
        "spec": {
            "instances": {"selector": {"service": "llm"}},
            "signals": {"preset": "vllm"},
            "routing": {},
            "scaling": {"scaleTargetRef": {"name": "llm"}},
        },
    }
)
START = 1_800_000_000.0
TEXT = st.text("ab \u00e9\n", max_size=3)  # no `/`, which a Kubernetes kind cannot contain
SCALARS = {str: TEXT, float: st.floats(allow_nan=False), Any: TEXT | st.dictionaries(TEXT, st.integers(), max_size=1)}


def values_of(hint):
    """Build a strategy from type hints that sets every field, including those added later."""
    if get_origin(hint) is Reading:
        hint = Reading.__value__[get_args(hint)]
    origin = get_origin(hint)
    parts = [values_of(argument) for argument in get_args(hint) if argument is not ...]
    if origin in (Union, UnionType):
        return st.one_of(parts)
    if origin is Known:
        return parts[0].map(Known)
    if origin is Mapping:
        return st.dictionaries(*parts, max_size=2)
    if origin in (tuple, frozenset):
        return st.lists(parts[0], max_size=2, unique_by=lambda item: getattr(item, "name", repr(item))).map(origin)
    if is_dataclass(hint):
        hints = get_type_hints(hint)
        return st.builds(hint, **{field.name: values_of(hints[field.name]) for field in fields(hint)})
    return SCALARS[hint] if hint in SCALARS else st.from_type(hint)


@seed(1)
@settings(max_examples=40)
@given(values_of(ServiceSnapshot), values_of(HpaView))
def test_every_field_survives_a_round_trip_through_json(snapshot, hpa):
    for original in (snapshot, replace(snapshot, hpa=Known(hpa))):
        decoded = decode_snapshot(json.loads(json.dumps(encode_snapshot(original))))
        assert decoded == original
    assert asdict(decoded.hpa.value.spec) == asdict(hpa.spec)  # equality ignores target_api


def test_a_record_without_a_backlog_still_opens():
    record = encode_snapshot(vllm_snapshot())
    record.pop("backlog", None)
    assert decode_snapshot(record) == vllm_snapshot()


def vllm_snapshot(tick=0, *, min_replicas=2, published=None, pods=2, **hpa_fields):
    rate = 2.0 + tick / 4
    signals = {
        Signal.RATE: rate,
        Signal.LATENCY: 4.0,
        Signal.TTFT: 0.3,
        Signal.ITL: 0.03 + tick / 1000,
        Signal.ITL_MEAN: 0.02 + tick / 1000,
        Signal.IN_FLIGHT: 4 * rate,
        Signal.QUEUE: float(tick),
        Signal.ARRIVED: 15 * tick * rate,
        Signal.TOKENS: 200 * rate,
    }
    samples = {signal: Fresh(value, 2.0) for signal, value in signals.items()}
    instances = tuple(
        Instance(f"p{n}", f"http://p{n}:8000", samples, True, f"u{n}", created_at=START - 900, ready_at=START - 800)
        for n in range(pods)
    )
    spec = HpaSpec("Deployment", "llm", min_replicas, 10, (ResourceTarget("cpu", 1000),))
    hpa = HpaView(spec, "llm", "models", current_replicas=2, desired_replicas=2, adopted=True, created=True)
    return ServiceSnapshot(
        POLICY.key,
        START + 15 * tick,
        instances,
        hpa=Known(replace(hpa, **hpa_fields)),
        scale=Known(ScaleView(2, 2)),
        published=Known(published),
        queue=Known(QueueView(0, 0)),
    )


def record_of(snapshot, plan=None):
    tick = PolicyTick(plan or decide(POLICY, snapshot, PolicyState())[0], snapshot, (), applied=True)
    return json.loads(json.dumps({"at": snapshot.at, **decision_summary(tick), **decision_detail(tick)}))


def test_an_unchanged_vllm_policy_replays_without_differences():
    memory = PolicyState()
    records = []
    min_replicas = 2
    published = None
    for tick in range(40):
        snapshot = vllm_snapshot(tick, min_replicas=min_replicas, published=published)
        plan, memory = decide(POLICY, snapshot, memory)
        records.append(record_of(snapshot, plan))
        min_replicas = next((change.after for change in plan.changes if change.field == "minReplicas"), min_replicas)
        published = Published(tick + 1, 1, None, {row.instance: row.weight for row in plan.publish.endpoints})
    assert min_replicas > 2
    assert [step.differences() for step in replay(POLICY, records)] == [{}] * len(records)
    for record in records:
        del record["inputs"]["hpa"]["created"]
    assert any(step.differences() for step in replay(POLICY, records)), "the scenario must depend on `created`"


def test_the_published_json_fields_are_written_even_at_their_defaults():
    inputs = record_of(vllm_snapshot())["inputs"]
    assert inputs.keys() >= {"metrics_problem", "instances_complete", "scraped_every", "limit"}
    assert inputs["instances"]["p0"].keys() >= {"ready", "terminating", "endpoint", "uid"}
    assert inputs["instances"]["p0"]["signals"]["rate"] == {"is": "fresh", "value": 2.0, "age": 2.0}
    assert inputs["queue"] == {"depth": 0, "in_flight": 0, "has_counters": False}
    assert inputs["scale"] == {"spec_replicas": 2, "status_replicas": 2, "creation_failure": ""}
    hpa = inputs["hpa"]
    assert (hpa["target"], hpa["min"], hpa["max"], hpa["targets"]) == ("Deployment/llm", 2, 10, {"cpu": 1000})
    assert hpa.keys() >= {"current", "desired", "limited_by_max", "paused", "least", "foreign_owner", "holder"}


def test_fields_and_signals_of_a_later_release_are_ignored():
    record = record_of(vllm_snapshot())
    record["inputs"]["queue"]["later"] = 1
    record["inputs"]["instances"]["p0"]["signals"]["later"] = {"is": "fresh", "value": 1, "age": 1}
    assert snapshot_of(record) == vllm_snapshot()


def test_secrets_in_annotations_and_triggers_are_not_recorded():
    annotations = {"kubectl.kubernetes.io/last-applied-configuration": "SECRET", "trimtab/asleep": "2026-12-01"}
    metadata = {"query": "up", "customHeaders": "SECRET", "serverAddress": "https://u:SECRET@prom:9090/SECRET?k=SECRET"}
    record = record_of(vllm_snapshot(annotations=annotations, metrics=({"type": "prometheus", "metadata": metadata},)))
    assert "SECRET" not in json.dumps(record)
    hpa = snapshot_of(record).hpa.value
    assert hpa.annotations == {"trimtab/asleep": "2026-12-01"}
    assert hpa.metrics[0]["metadata"] == {"query": "up", "serverAddress": "https://prom:9090"}


@pytest.mark.parametrize(
    ("changes", "is_replayable"),
    [
        pytest.param({"pods": 100}, True, id="100 instances"),
        pytest.param({"pods": 300}, False, id="300 instances"),
        pytest.param({"conditions": (Condition("A", True, "B", "x" * 10**6),)}, True, id="long text"),
        pytest.param({"conditions": (Condition("A", True, "B", "x" * 2000),) * 250}, False, id="many long texts"),
        pytest.param({"published": Published(1, 1, 1, {f"p{n}": 0.1 for n in range(20_000)})}, False, id="weights"),
    ],
)
def test_inputs_are_bounded_and_replayed_only_when_complete(changes, is_replayable):
    record = record_of(vllm_snapshot(**changes))
    assert len(json.dumps(record["inputs"])) < 1.2 * MAX_TOTAL_SIZE
    assert has_inputs(record) is is_replayable
