"""Convert a `ServiceSnapshot` to and from the `inputs` of a journal record.

pydantic converts the dataclasses, so a new field is recorded without a change here. It needs a default, which older
records then get. This module only pins the parts of the published layout that differ from the dataclasses.
"""

from collections.abc import Callable, Mapping
from dataclasses import asdict, fields, replace
from functools import cache, partial
from typing import Any, get_args

from pydantic import TypeAdapter

from trimtab_common.scaler_kinds import ScalerKind
from trimtab_common.signals import Signal
from trimtab_controller.model.backlog import BacklogView
from trimtab_controller.model.sample import Fresh, Sample, Stale
from trimtab_controller.model.snapshot import (
    AdmissionCounters,
    Callers,
    HpaSpec,
    HpaView,
    Instance,
    Known,
    NotAsked,
    Published,
    QueueView,
    Reading,
    ScaleView,
    ServiceSnapshot,
    Unknown,
)
from trimtab_controller.model.traffic import Traffic

type Json = dict[str, Any]

_JSON_NAMES: Mapping[type, Mapping[str, str]] = {
    Fresh: {"age_seconds": "age"},
    Stale: {"age_seconds": "age"},
    HpaSpec: {"min_replicas": "min", "max_replicas": "max"},
    HpaView: {
        "current_replicas": "current",
        "desired_replicas": "desired",
        "idle_min_replicas": "least",
        "managed_fields": "hands",
    },
    ScalerKind: {"default_min": "least", "default_max": "most"},
}
"""Fields whose JSON name differs from their own."""
ALWAYS_WRITTEN: Mapping[type, tuple[str, ...]] = {
    ServiceSnapshot: ("metrics_problem", "instances_complete", "scraped_every", "hpa", "scale", "queue", "published"),
    Instance: ("ready", "terminating", "uid"),
    HpaView: ("current", "desired", "limited_by_max", "paused", "least", "adopted", "foreign_owner", "holder"),
    ScaleView: ("creation_failure",),
    QueueView: ("has_counters",),
}
"""JSON fields that readers rely on. Any other field is omitted at its default, to keep records small."""
_DUE_WORK: Json = {"due": [], "due_starts": 0, "takes": 0.0}
"""The fields of a queue that are written together whenever it has deferred work, with their defaults."""
_SAMPLE_TYPES = {kind.__name__.lower(): kind for kind in get_args(Sample)}
"""By the tag in a sample's JSON field `is`."""
_SIGNAL_NAMES = frozenset(Signal)


def encode_snapshot(snapshot: ServiceSnapshot) -> Json:
    """Convert a snapshot to plain JSON types."""
    return _encode(
        snapshot,
        instances=dict(map(_encode_instance, snapshot.instances)),
        hpa=encode_reading(snapshot.hpa, _encode_hpa),
        scale=encode_reading(snapshot.scale, _encode),
        published=encode_reading(snapshot.published, _encode),
        queue=encode_reading(snapshot.queue, _encode_queue),
        jobs=encode_reading(snapshot.jobs, _encode_queue),
        callers=encode_reading(snapshot.callers, _encode),
        admission=encode_reading(snapshot.admission, _encode),
        traffic=encode_reading(snapshot.traffic, _encode),
        backlog=encode_reading(snapshot.backlog, _encode),
    )


def decode_snapshot(data: Mapping[str, Any]) -> ServiceSnapshot:
    """Rebuild a snapshot. Missing fields get their defaults, and unknown fields and signals are ignored."""
    snapshot = _decode(
        ServiceSnapshot,
        {name: value for name, value in data.items() if name not in _READING_DECODERS},
        instances=[_decode_instance(name, row) for name, row in data["instances"].items()],
        fleet_quantiles=_known_signals(data.get("fleet_quantiles", {})),
    )
    readings = {name: _decode_reading(data.get(name), decode) for name, decode in _READING_DECODERS.items()}
    return replace(snapshot, **readings)


def encode_reading(reading: Reading[Any], encode: Callable[[Any], Json] = asdict) -> Json | None:
    """Convert a reading to JSON: its value, `absent`, or `unknown` with the reason; None if it was not requested."""
    match reading:
        case Known(value=value):
            return {"absent": True} if value is None else encode(value)
        case Unknown(reason=reason):
            return {"unknown": reason}
        case _:
            return None


def _decode_reading(data: Any, decode: Callable[[Json], Any]) -> Any:
    """Invert `encode_reading`."""
    match data:
        case None:
            return NotAsked()
        case {"unknown": str(reason)}:
            return Unknown(reason)
        case {"absent": True}:
            return Known(None)
        case _:
            return Known(decode(data))


def _encode_instance(instance: Instance) -> tuple[str, Json]:
    """Return an instance's name, and the rest as JSON."""
    signals = {
        signal.value: {"is": type(sample).__name__.lower(), **_encode(sample)}
        for signal, sample in instance.signals.items()
    }
    row = _encode(instance, signals=signals)
    return row.pop("name"), row


def _decode_instance(name: str, row: Json) -> Instance:
    """Invert `_encode_instance`."""
    samples = _known_signals(row["signals"])
    signals = {signal: _decode(_SAMPLE_TYPES[sample["is"]], sample) for signal, sample in samples.items()}
    optional_signals = _known_signals(row.get("optional_signals", {}))
    return _decode(Instance, row, name=name, signals=signals, optional_signals=optional_signals)


def _known_signals(by_name: Json) -> Json:
    """Leave out the signals that a later release has added."""
    return {name: value for name, value in by_name.items() if name in _SIGNAL_NAMES}


def _encode_hpa(hpa: HpaView) -> Json:
    """Convert an HPA to JSON, with its spec at the top level and `target` as `Kind/name`."""
    spec = _encode(hpa.spec, targets={target.name: target.percent for target in hpa.spec.targets})
    target = f"{spec.pop('target_kind')}/{spec.pop('target_name')}"
    managed_fields = [_encode(entry) for entry in hpa.managed_fields]
    rest = _encode(hpa, spec=None, scaler=_encode(hpa.scaler) or None, managed_fields=managed_fields or None)
    return {"target": target, **spec, **rest}


def _decode_hpa(data: Json) -> HpaView:
    """Invert `_encode_hpa`."""
    kind, _, name = data["target"].partition("/")
    targets = [{"name": resource, "percent": percent} for resource, percent in data["targets"].items()]
    spec = _decode(HpaSpec, data, target_kind=kind, target_name=name, targets=targets)
    return _decode(HpaView, data, spec=spec, scaler=_decode(ScalerKind, data.get("scaler", {})))


def _encode_queue(queue: QueueView) -> Json:
    """Convert a queue to JSON, with either all or none of the fields on deferred work."""
    data = _encode(queue)
    if data.keys().isdisjoint(_DUE_WORK):
        return data
    return data | {name: data.get(name, default) for name, default in _DUE_WORK.items()}


def _encode(value: Any, **converted: Any) -> Json:
    """Convert a dataclass to JSON. `converted` has the fields with a layout of their own; None omits one."""
    kind: type = type(value)
    dumped = _adapter(kind).dump_python(
        value, mode="json", exclude=set(converted), exclude_defaults=True, fallback=dict, warnings=False
    )
    dumped |= {name: data for name, data in converted.items() if data is not None}
    encoded = {}
    for field in fields(value):
        key = _JSON_NAMES.get(kind, {}).get(field.name, field.name)
        own = getattr(value, field.name)
        if field.name in dumped:
            encoded[key] = sorted(own) if isinstance(own, frozenset) else dumped[field.name]
        elif key in ALWAYS_WRITTEN.get(kind, ()):
            encoded[key] = converted.get(field.name, own)
    return encoded


def _decode[T](kind: type[T], data: Mapping[str, Any], **converted: Any) -> T:
    """Build a dataclass from JSON. `converted` has the fields with a layout of their own."""
    renamed = {name: data[key] for name, key in _JSON_NAMES.get(kind, {}).items() if key in data}
    decoded: T = _adapter(kind).validate_python({**data, **renamed, **converted})
    return decoded


_adapter: Callable[[Any], TypeAdapter[Any]] = cache(TypeAdapter)

_READING_DECODERS: Mapping[str, Callable[[Json], Any]] = {
    "hpa": _decode_hpa,
    "scale": partial(_decode, ScaleView),
    "published": partial(_decode, Published),
    "queue": partial(_decode, QueueView),
    "jobs": partial(_decode, QueueView),
    "callers": partial(_decode, Callers),
    "admission": partial(_decode, AdmissionCounters),
    "traffic": partial(_decode, Traffic),
    "backlog": partial(_decode, BacklogView),
}
