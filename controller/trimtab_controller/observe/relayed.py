"""What a running controller has read from Redis and the brokers, for a plan on a machine that reaches neither."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from typing import Any

from pydantic import TypeAdapter

from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.traffic_report import Activity
from trimtab_controller.clients.bullmq import output_of
from trimtab_controller.model.codec import decode_snapshot, encode_snapshot
from trimtab_controller.model.snapshot import Known, ServiceSnapshot
from trimtab_controller.observe.redis import RedisView, unknown_redis

SHARED_FIELDS = (
    "published",
    "queue",
    "callers",
    "client_errors",
    "admission",
    "jobs",
    "traffic",
    "external_attempts",
    "backlog",
)
"""The fields of a `RedisView` that a snapshot has too, and that its codec therefore converts."""
NO_STATE = "no controller has read it yet"


def encode_relayed(policy: LoadPolicy, view: RedisView, last_tick: ServiceSnapshot) -> dict[str, Any]:
    """Convert a policy's view to JSON. External queues come from the last tick, which has measured their flow."""
    readings = {name: getattr(view, name) for name in SHARED_FIELDS}
    if policy.spec.backlog is not None or output_of(policy) is not None:
        readings |= {name: getattr(last_tick, name) for name in ("queue", "external_attempts", "backlog")}
    return {
        "queues": _name_queues(policy),
        "readings": encode_snapshot(ServiceSnapshot(policy.key, last_tick.at, (), **readings)),
        "state": view.state,
        "activity": {endpoint: asdict(rates) for endpoint, rates in view.activity.items()},
    }


def decode_relayed(policies: Sequence[LoadPolicy], documents: Mapping[str, Any]) -> dict[str, RedisView]:
    """Return the view of each policy whose document describes the queues that it names."""
    views = {}
    for policy in policies:
        document = documents.get(policy.key)
        if document is None or document["queues"] != _name_queues(policy):
            continue
        readings = decode_snapshot(document["readings"])
        activity = TypeAdapter(dict[str, Activity]).validate_python(document["activity"])
        shared = {name: getattr(readings, name) for name in SHARED_FIELDS}
        views[policy.key] = RedisView(**shared, state=document["state"], activity=activity)
    return views


def stored_views(policies: Sequence[LoadPolicy], relayed: Mapping[str, RedisView]) -> dict[str, RedisView]:
    """Return each policy's relayed data, or that of a policy for which nothing has been published."""
    return {
        policy.key: relayed[policy.key]
        if policy.key in relayed
        else replace(unknown_redis(policy, NO_STATE), published=Known(None))
        for policy in policies
    }


def _name_queues(policy: LoadPolicy) -> list[str]:
    """Return the names of the queues that a policy reads."""
    spec = policy.spec
    bullmq = output_of(policy)
    own = [spec.concurrency.queue] if spec.concurrency else []
    return [*own, *([bullmq.queue] if bullmq else []), *(spec.backlog.names if spec.backlog else ())]
