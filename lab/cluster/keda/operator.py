"""KEDA's reconcile loop and metrics adapter, driven by explicit calls and an injected clock."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from datetime import UTC, datetime
from http import HTTPStatus
from typing import Self

from lab.cluster.api import ApiError
from lab.cluster.control_plane import Cluster
from lab.cluster.keda.admission import validate
from lab.cluster.keda.executor import Poll, decide_replicas, fallback_value, summarize
from lab.cluster.keda.objects import (
    FINALIZER,
    PAUSED,
    PAUSED_REPLICAS,
    VERSION,
    Json,
    ScaledObject,
    build_adopted,
    build_hpa,
)
from lab.cluster.keda.scalers import Fetch, fetch_loopback, read_metric
from trimtab._clock import SYSTEM_CLOCK, Clock

MANAGER = "keda"


@dataclass(slots=True)
class _ScaleLoop:
    """The polling state of one revision of a ScaledObject."""

    scaled: ScaledObject
    polled_at: float | None = None
    failures: Counter[str] = field(default_factory=Counter)
    """Consecutive failed polls, by metric name."""


class Keda:
    """Acts only in `reconcile()`, and answers the HPA controller until `close()`. Use one at a time per cluster.

    Args:
        clock: times the polls and the cooldown, and is the evaluation time of Prometheus queries.
        namespace: the only namespace to reconcile; None for all.
        fetch: reads the URL of a trigger. It is also called from the metrics server's threads.
    """

    def __init__(
        self,
        cluster: Cluster,
        clock: Clock = SYSTEM_CLOCK,
        *,
        namespace: str | None = None,
        fetch: Fetch = fetch_loopback,
    ) -> None:
        self._api = cluster.api()
        self._clock = clock
        self._fetch = fetch
        scope = "" if namespace is None else f"/namespaces/{namespace}"
        self._collection = f"/apis/{VERSION}{scope}/scaledobjects"
        self._loops: dict[str, _ScaleLoop] = {}
        cluster.serve_external_metrics(self.serve_metric)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop serving metrics, and remove the finalizers so that the ScaledObjects can be deleted."""
        self._loops = {}
        for scaled in self._list():
            self._remove_finalizer(scaled)

    def reconcile(self) -> None:
        """Reconcile each ScaledObject, and poll those that are due.

        Raises:
            AdmissionError: KEDA's webhook would have rejected one of them.
        """
        objects = self._list()
        uids = {_uid(scaled) for scaled in objects}
        self._loops = {uid: loop for uid, loop in self._loops.items() if uid in uids}
        for scaled in objects:
            try:
                self._reconcile_one(scaled)
            except ApiError as error:
                # After a concurrent write, or without its workload, the object is retried by the next call.
                if error.status not in {HTTPStatus.CONFLICT, HTTPStatus.NOT_FOUND}:
                    raise

    def serve_metric(self, namespace: str, name: str) -> float:
        """Return the current value of an external metric to the HPA controller; raise ApiError if there is none."""
        for loop in list(self._loops.values()):
            for metric in loop.scaled.metrics:
                if (loop.scaled.namespace, metric.name) != (namespace, name):
                    continue
                value = read_metric(metric, self._fetch, self._clock.time())
                if value is None:
                    value = fallback_value(loop.scaled, metric, loop.failures[name])
                if value is not None:
                    return value
        raise ApiError(HTTPStatus.INTERNAL_SERVER_ERROR, "InternalError", f"no value for the metric {name}")

    def _list(self) -> list[ScaledObject]:
        return [ScaledObject(item) for item in self._api.get(self._collection)["items"]]

    def _reconcile_one(self, scaled: ScaledObject) -> None:
        if "deletionTimestamp" in scaled.raw["metadata"]:
            self._remove_finalizer(scaled)
            return
        hpas = self._api.get(_hpas_path(scaled))["items"]
        validate(scaled, hpas)
        if adopted := build_adopted(scaled):
            scaled = ScaledObject(self._api.put(_path(scaled), adopted, fieldManager=MANAGER))
        has_hpa = any(hpa["metadata"]["name"] == scaled.hpa_name for hpa in hpas)
        if scaled.is_paused:
            self._pause(scaled, has_hpa=has_hpa)
            return
        loop = self._loops.get(_uid(scaled))
        if loop is None or not has_hpa or _revision(loop.scaled) != _revision(scaled):
            loop = self._restart(scaled, loop)
        if loop.polled_at is None or self._clock.monotonic() - loop.polled_at >= scaled.polling_seconds:
            self._poll(scaled, loop)

    def _restart(self, scaled: ScaledObject, previous: _ScaleLoop | None) -> _ScaleLoop:
        """Update the HPA in place, and return a new loop whose first poll is due."""
        loop = _ScaleLoop(scaled) if previous is None else _ScaleLoop(scaled, failures=previous.failures)
        self._loops[_uid(scaled)] = loop  # first, because the HPA controller asks for the metric at once
        self._api.apply(f"{_hpas_path(scaled)}/{scaled.hpa_name}", build_hpa(scaled), MANAGER, force="true")
        return loop

    def _pause(self, scaled: ScaledObject, *, has_hpa: bool) -> None:
        self._loops.pop(_uid(scaled), None)
        if has_hpa:
            self._api.delete(f"{_hpas_path(scaled)}/{scaled.hpa_name}")
        replicas = scaled.annotations.get(PAUSED_REPLICAS)
        if replicas is not None and int(replicas) != self._read_replicas(scaled):
            self._write_replicas(scaled, int(replicas))

    def _poll(self, scaled: ScaledObject, loop: _ScaleLoop) -> None:
        now = self._clock.time()
        metrics = scaled.metrics
        values = [read_metric(metric, self._fetch, now) for metric in metrics]
        for metric, value in zip(metrics, values, strict=True):
            loop.failures[metric.name] = loop.failures[metric.name] + 1 if value is None else 0
        poll = summarize(metrics, values)
        replicas = self._read_replicas(scaled)
        decided = decide_replicas(scaled, poll, replicas, _inactive_seconds(scaled, now))
        if decided != replicas:
            self._write_replicas(scaled, decided)
        self._api.merge(f"{_path(scaled)}/status", {"status": _build_status(scaled, poll, now)}, fieldManager=MANAGER)
        loop.polled_at = self._clock.monotonic()

    def _read_replicas(self, scaled: ScaledObject) -> int:
        return int(self._api.get(_scale_path(scaled))["spec"].get("replicas", 0))

    def _write_replicas(self, scaled: ScaledObject, replicas: int) -> None:
        self._api.merge(_scale_path(scaled), {"spec": {"replicas": replicas}}, fieldManager=MANAGER)

    def _remove_finalizer(self, scaled: ScaledObject) -> None:
        finalizers = scaled.raw["metadata"].get("finalizers", [])
        if FINALIZER in finalizers:
            remaining = [name for name in finalizers if name != FINALIZER]
            self._api.merge(_path(scaled), {"metadata": {"finalizers": remaining}}, fieldManager=MANAGER)


def _revision(scaled: ScaledObject) -> tuple[int, dict[str, str]]:
    """Return what restarts the polling when it changes: the spec's generation and the pause annotations."""
    pauses = {name: value for name, value in scaled.annotations.items() if name.startswith(PAUSED)}
    return scaled.raw["metadata"]["generation"], pauses


def _inactive_seconds(scaled: ScaledObject, now: float) -> float | None:
    last_active = scaled.raw.get("status", {}).get("lastActiveTime")
    return None if last_active is None else now - datetime.fromisoformat(last_active).timestamp()


def _build_status(scaled: ScaledObject, poll: Poll, now: float) -> Json:
    ready = {"type": "Ready", "status": "True", "reason": "ScaledObjectReady"}
    if poll.has_error:
        ready |= {"status": "False", "reason": "TriggerError", "message": "a trigger has no value"}
    active = {"type": "Active", "status": str(poll.is_active)}
    status: Json = {"hpaName": scaled.hpa_name, "conditions": [ready, active]}
    if poll.is_active:
        status["lastActiveTime"] = datetime.fromtimestamp(now, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    return status


def _uid(scaled: ScaledObject) -> str:
    return str(scaled.raw["metadata"]["uid"])


def _path(scaled: ScaledObject) -> str:
    return f"/apis/{VERSION}/namespaces/{scaled.namespace}/scaledobjects/{scaled.name}"


def _hpas_path(scaled: ScaledObject) -> str:
    return f"/apis/autoscaling/v2/namespaces/{scaled.namespace}/horizontalpodautoscalers"


def _scale_path(scaled: ScaledObject) -> str:
    target = scaled.target
    plural = f"{target['kind'].lower()}s"
    return f"/apis/{target['apiVersion']}/namespaces/{scaled.namespace}/{plural}/{target['name']}/scale"
