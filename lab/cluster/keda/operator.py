"""The stand-in for KEDA's reconcile loop, scale loops and metrics adapter, on an injected clock."""

import contextlib
import threading
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from http import HTTPStatus
from typing import Self

from lab.cluster.api import ApiError
from lab.cluster.control_plane import Cluster
from lab.cluster.keda.admission import validate
from lab.cluster.keda.executor import Poll, decide_replicas, fallback_value, report_triggers, summarize
from lab.cluster.keda.objects import (
    FINALIZER,
    PAUSED,
    PAUSED_REPLICAS,
    Json,
    ScaledObject,
    build_adopted,
    build_hpa,
    collection_path,
)
from lab.cluster.keda.scalers import Fetch, fetch_loopback, read_metric
from trimtab._clock import SYSTEM_CLOCK, Clock, Timer

MANAGER = "keda"
POLL_PHASE_SECONDS = 0.5
"""Scheduled polls come this long after a whole second of the clock, and so between the controller's ticks."""


@dataclass(slots=True)
class _ScaleLoop:
    """The polling state of one revision of a ScaledObject."""

    scaled: ScaledObject
    timer: Timer | None = None
    failures: Counter[str] = field(default_factory=Counter)
    """Consecutive failed polls, by metric name."""

    def stop(self) -> None:
        """Cancel the next poll."""
        if self.timer is not None:
            self.timer.cancel()


class StandInKeda:
    """Polls on the clock's timers and answers the HPA controller, until `close()`. Use one at a time per cluster.

    It has no watch: it finds a new ScaledObject in `reconcile()`, and a change there or at the object's next poll.

    Args:
        clock: times the polls and the cooldown, and is the evaluation time of Prometheus queries.
        namespace: the only namespace to reconcile; None for all.
        fetch: reads the URL of a trigger. It is also called from the metrics server's threads.
        reports_triggers: whether to write `status.triggersActivity`, which KEDA before 2.19 does not have.
    """

    def __init__(
        self,
        cluster: Cluster,
        clock: Clock = SYSTEM_CLOCK,
        *,
        namespace: str | None = None,
        fetch: Fetch = fetch_loopback,
        reports_triggers: bool = True,
    ) -> None:
        self._api = cluster.api()
        self._clock = clock
        self._fetch = fetch
        self._reports_triggers = reports_triggers
        self._collection = collection_path(namespace)
        self._lock = threading.Lock()  # the system clock runs timers in another thread
        self._loops: dict[str, _ScaleLoop] = {}
        cluster.serve_external_metrics(self.serve_metric)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop polling and serving metrics, and remove the finalizers so that the ScaledObjects can be deleted."""
        with self._lock:
            for uid in list(self._loops):
                self._stop_loop(uid)
            for scaled in self._list():
                self._remove_finalizer(scaled)

    def reconcile(self) -> None:
        """Reconcile each ScaledObject. As in KEDA, one that is new or has changed is polled at once.

        Raises:
            AdmissionError: KEDA's webhook would have rejected one of them.
        """
        with self._lock:
            objects = self._list()
            for uid in self._loops.keys() - set(map(_uid, objects)):
                self._stop_loop(uid)
            for scaled in objects:
                with _retry_later():
                    self._reconcile_one(scaled)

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
            self._stop_loop(_uid(scaled))
            self._remove_finalizer(scaled)
            return
        hpas = self._api.get(scaled.hpas_path)["items"]
        validate(scaled, hpas)
        if adopted := build_adopted(scaled):
            scaled = ScaledObject(self._api.put(_path(scaled), adopted, fieldManager=MANAGER))
        has_hpa = any(hpa["metadata"]["name"] == scaled.hpa_name for hpa in hpas)
        if scaled.is_paused:
            self._pause(scaled, has_hpa=has_hpa)
            return
        loop = self._loops.get(_uid(scaled))
        if loop is None or not has_hpa or _revision(loop.scaled) != _revision(scaled):
            self._restart(scaled, loop)

    def _restart(self, scaled: ScaledObject, previous: _ScaleLoop | None) -> None:
        """Update the HPA in place, and start a new loop with a poll."""
        loop = _ScaleLoop(scaled)
        if previous is not None:
            previous.stop()
            loop.failures = previous.failures
        self._loops[_uid(scaled)] = loop  # first, because the HPA controller asks for the metric at once
        self._schedule_poll(loop)
        self._api.apply(f"{scaled.hpas_path}/{scaled.hpa_name}", build_hpa(scaled), MANAGER, force="true")
        self._poll(scaled, loop)

    def _stop_loop(self, uid: str) -> None:
        if loop := self._loops.pop(uid, None):
            loop.stop()

    def _schedule_poll(self, loop: _ScaleLoop) -> None:
        seconds_past_phase = (self._clock.monotonic() - POLL_PHASE_SECONDS) % 1
        delay_seconds = loop.scaled.polling_seconds - seconds_past_phase
        loop.timer = self._clock.call_later(delay_seconds, lambda: self._run_scheduled_poll(loop))

    def _run_scheduled_poll(self, loop: _ScaleLoop) -> None:
        uid = _uid(loop.scaled)
        with self._lock, _retry_later():
            if self._loops.get(uid) is not loop:
                return
            self._schedule_poll(loop)
            scaled = ScaledObject(self._api.get(_path(loop.scaled)))
            if _uid(scaled) != uid:
                self._stop_loop(uid)
            self._reconcile_one(scaled)
            if self._loops.get(uid) is loop:  # otherwise it has stopped, or its successor has just polled
                self._poll(scaled, loop)

    def _pause(self, scaled: ScaledObject, *, has_hpa: bool) -> None:
        self._stop_loop(_uid(scaled))
        if has_hpa:
            self._api.delete(f"{scaled.hpas_path}/{scaled.hpa_name}")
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
        status = _build_status(scaled, poll, now)
        if self._reports_triggers:
            removed = dict.fromkeys(scaled.raw.get("status", {}).get("triggersActivity", ()))  # null deletes a key
            status["triggersActivity"] = removed | report_triggers(scaled, values)
        self._api.merge(f"{_path(scaled)}/status", {"status": status}, fieldManager=MANAGER)

    def _read_replicas(self, scaled: ScaledObject) -> int:
        return int(self._api.get(_scale_path(scaled))["spec"].get("replicas", 0))

    def _write_replicas(self, scaled: ScaledObject, replicas: int) -> None:
        self._api.merge(_scale_path(scaled), {"spec": {"replicas": replicas}}, fieldManager=MANAGER)

    def _remove_finalizer(self, scaled: ScaledObject) -> None:
        finalizers = scaled.raw["metadata"].get("finalizers", [])
        if FINALIZER in finalizers:
            remaining = [name for name in finalizers if name != FINALIZER]
            self._api.merge(_path(scaled), {"metadata": {"finalizers": remaining}}, fieldManager=MANAGER)


@contextlib.contextmanager
def _retry_later() -> Iterator[None]:
    """Leave an object to the next reconciliation or poll after a concurrent write, or if its workload is missing."""
    try:
        yield
    except ApiError as error:
        if error.status not in {HTTPStatus.CONFLICT, HTTPStatus.NOT_FOUND}:
            raise


def _revision(scaled: ScaledObject) -> tuple[int, dict[str, str]]:
    """Return what restarts the polling when it changes: the spec's generation and the pause annotations."""
    pauses = {name: value for name, value in scaled.annotations.items() if name.startswith(PAUSED)}
    return scaled.raw["metadata"]["generation"], pauses


def _inactive_seconds(scaled: ScaledObject, now: float) -> float | None:
    last_active = scaled.raw.get("status", {}).get("lastActiveTime")
    return None if last_active is None else now - datetime.fromisoformat(last_active).timestamp()


def _build_status(scaled: ScaledObject, poll: Poll, now: float) -> Json:
    ready = {"type": "Ready", "status": "True", "reason": "ScaledObjectReady"}
    if poll.has_error and poll.is_active:
        ready |= {"status": "Unknown", "reason": "PartialTriggerError"}
    elif poll.has_error and "fallback" not in scaled.spec:
        ready |= {"status": "False", "reason": "TriggerError"}
    active = {"type": "Active", "status": str(poll.is_active)}
    status: Json = {"hpaName": scaled.hpa_name, "conditions": [ready, active]}
    if poll.is_active:
        status["lastActiveTime"] = datetime.fromtimestamp(now, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    return status


def _uid(scaled: ScaledObject) -> str:
    return str(scaled.raw["metadata"]["uid"])


def _path(scaled: ScaledObject) -> str:
    return f"{collection_path(scaled.namespace)}/{scaled.name}"


def _scale_path(scaled: ScaledObject) -> str:
    target = scaled.target
    plural = f"{target['kind'].lower()}s"
    return f"/apis/{target['apiVersion']}/namespaces/{scaled.namespace}/{plural}/{target['name']}/scale"
