"""Translation of pydantic's validation errors into messages for policy authors."""

import difflib
import re
from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from typing import Any, get_args

from pydantic import BaseModel
from pydantic_core import ErrorDetails

from trimtab._project import DOCS
from trimtab_common.policy.base import DNS_NAME, LABEL_NAME, QUEUE_NAME
from trimtab_common.policy.calendar import CALENDAR_DATE, TIME_OF_DAY, WEEKDAYS, expand_days
from trimtab_common.policy.gpu_pool import POOL_REFERENCE, RESOURCE_NAME
from trimtab_common.policy.normalize import BOOLEANS
from trimtab_common.policy.scaling import API_VERSION, KIND, NUMBER_TAG, RANGE_TAG
from trimtab_common.policy.schema import DNS_LABEL, LoadPolicy
from trimtab_common.policy.yaml import Path, dotted, one_line_text

_SERVER_LIST_FIELDS = ("url", "urls", "servers", "endpoints")
FOREIGN_SCHEDULE_FIELDS = {
    "start": "from",
    "end": "to",
    "targetSize": "minReplicas",
    "desiredReplicas": "minReplicas",
    "maxReplicas": "the policy's own `scaling.maxReplicas`, which holds all day",
    "type": f"the fields of {DOCS}/scaling.md#schedules",
    "metadata": f"the fields of {DOCS}/scaling.md#schedules",
    "schedule": f"`days`, `from` and `to`: {DOCS}/scaling.md#schedules",
}
"""Field names of KEDA's cron trigger and kubernetes-cronhpa, and their equivalents here."""
_SWITCHED_SECTIONS: Mapping[str, tuple[str, str]] = {
    "spec.routing": ("routing: {}", "remove the section"),
    "spec.concurrency": ("concurrency: {}", "remove the section"),
    "spec.admission": ("admission: {}", "remove the section"),
    "spec.jobs": ("jobs: {}", "remove the section"),
    "spec.scaling": ("scaling: {scaleTargetRef: {name: WORKLOAD}}", "remove the section"),
    "spec.scaling.gpuPool": ("gpuPool: NAME", "remove the field"),
    "spec.scaling.demand": ("demand: {}", "write `demand: null`"),
    "spec.scaling.cpu": ("cpu: {}", "write `cpu: null`"),
    "spec.scaling.memory": ("memory: {}", "write `memory: null`"),
}
"""The sections that switch a feature on by being there: what enables each, and how to disable it."""
_SWITCH_FIELDS = frozenset({"enable", "enabled", "disable", "disabled"})
_SWITCH_WORDS: Mapping[str, bool] = {
    **BOOLEANS,
    **dict.fromkeys(("enable", "enabled"), True),
    **dict.fromkeys(("disable", "disabled", "none"), False),
}
_MAIN_FIELDS: Mapping[str, str] = {
    "spec.signals": "preset",
    "spec.concurrency": "perInstance",
    "spec.admission": "maxWait",
    "spec.scaling.scaleTargetRef": "name",
    "spec.scaling.cpu": "target",
    "spec.scaling.memory": "target",
}
"""The field that a single value in place of a section most likely stands for."""
_MISPLACED_SIMILARITY = 0.85
"""How closely an unknown name must resemble a field of another section. It allows for a plural or one typo."""
_CLOCK = re.compile(r"(\d{1,2})(?::([0-5]\d))?(?::[0-5]\d)?\s*([ap]m)?", re.IGNORECASE)
_PATTERN_MESSAGES: Mapping[str, str] = {
    DNS_LABEL: "must be lower-case letters, digits and `-`, at most 63 characters, such as model-service",
    DNS_NAME: "must be lower-case letters, digits, `-` and `.`, such as model-service",
    API_VERSION: "must be a group and a version, such as apps/v1",
    KIND: "must be a kind as Kubernetes spells it, such as LeaderWorkerSet",
    LABEL_NAME: (
        "must be a Prometheus label name: letters, digits and `_`, not starting with a digit; others, "
        "which Prometheus 3 allows, are not supported"
    ),
    POOL_REFERENCE: "must be a GpuPool's name or namespace/name, in lower case, such as h100",
    RESOURCE_NAME: "must be a resource as pod templates name it, such as nvidia.com/gpu or amd.com/gpu",
    TIME_OF_DAY: "must be a time of day from 00:00 to 24:00, such as 08:00",
    CALENDAR_DATE: "must be a date such as 2026-12-24",
    QUEUE_NAME: "must be letters, digits and any of `_ . : -`, such as model_requests",
}
_PYDANTIC_MARKERS = ("[key]", NUMBER_TAG, RANGE_TAG)
_TYPE_MESSAGES: Mapping[str, str] = {
    "string_type": "must be text",
    "string_unicode": "must be text",
    "int_type": "must be a whole number",
    "int_from_float": "must be a whole number",
    "int_parsing_size": "must be a smaller whole number",
    "float_type": "must be a number",
    "bool_type": "must be true or false",
    "list_type": "must be a list",
    "dict_type": "must be a mapping of names to text",
    "mapping_type": "must be a mapping of names to text",
    "model_type": "must be a section with fields of its own",
    "model_attributes_type": "must be a section with fields of its own",
}


def error_path(error: ErrorDetails) -> Path:
    """Return the field path of a validation error, without pydantic's union and key markers."""
    return tuple(step for step in error["loc"] if step not in _PYDANTIC_MARKERS)


def describe_error(error: ErrorDetails, root: type[BaseModel] = LoadPolicy) -> str:  # noqa: C901, PLR0911, PLR0912 - a table of cases, one return each
    """Describe a pydantic validation error in one line, without its location."""
    context: Mapping[str, Any] = error.get("ctx", {})
    kind = error["type"]
    if "schedules" in error["loc"] and (meant := _schedule_hint(error)):
        return meant
    if kind in _TYPE_MESSAGES:
        fix = _section_fix(error_path(error), error["input"], root) if kind.startswith("model_") else ""
        return f"{_TYPE_MESSAGES[kind]}, {_describe_actual(error['input'], kind)}{fix}"
    match kind:
        case "missing":
            return "required"
        case "extra_forbidden" if error_path(error) == ("spec", "urls"):
            return "only `trimtab serve` reads this field; the controller finds the servers through `instances`"
        case "extra_forbidden" if error_path(error)[-1] in _SERVER_LIST_FIELDS and "urls" in fields_at(("spec",), root):
            return "unknown field; list the servers in spec.urls"
        case "extra_forbidden":
            return f"unknown field{_unknown_field_fix(error_path(error), root)}"
        case "value_error":
            return one_line_text(str(context["error"]), 200)
        case "literal_error" | "enum":
            return f"must be {str(context['expected']).replace(chr(39), '')}, {_describe_actual(error['input'], kind)}"
        case "string_pattern_mismatch":
            wanted = _PATTERN_MESSAGES.get(str(context["pattern"]), f"must match {context['pattern']}")
            return f"{wanted}; not {_short_text(error['input'])}"
        case "greater_than_equal" | "greater_than" | "less_than_equal" | "less_than":
            limit = next(iter(context.values()))
            words = {"greater_than_equal": "at least", "greater_than": "above", "less_than_equal": "at most"}
            return f"must be {words.get(kind, 'below')} {limit}, not {_short_text(error['input'])}"
        case "string_too_short":
            return "must not be empty"
        case "string_too_long":
            return f"must be at most {context['max_length']} characters"
        case "too_short":
            return f"must have at least {_entries(context['min_length'])}"
        case "too_long":
            return f"must have at most {_entries(context['max_length'])}"
        case _:
            return one_line_text(error["msg"][:1].lower() + error["msg"][1:], 200)


def _section_fix(path: Path, value: object, root: type[BaseModel]) -> str:
    """Return the message suffix that says what to write, for a single value in place of a section."""
    section = dotted(path)
    is_on = _SWITCH_WORDS.get(str(value).strip().lower())
    if value is not None and is_on is not None and section in _SWITCHED_SECTIONS:
        enabled, how_to_disable = _SWITCHED_SECTIONS[section]
        return f"; to enable it, write `{enabled}`" if is_on else f"; to disable it, {how_to_disable}"
    if not isinstance(value, str | int | float):
        return ""
    if is_on is None and section in _MAIN_FIELDS:
        return f"; write `{path[-1]}: {{{_MAIN_FIELDS[section]}: {_short_text(value)}}}`"
    fields = fields_at(path, root)
    return f"; its fields are {', '.join(fields)}" if fields else ""


def _unknown_field_fix(path: Path, root: type[BaseModel]) -> str:
    """Return the message suffix for an unknown field: the section that has it, or the closest name in its own."""
    name = str(path[-1])
    section = tuple(step for step in path[:-1] if isinstance(step, str))
    if name.lower() in _SWITCH_FIELDS and dotted(section) in _SWITCHED_SECTIONS:
        enabled, how_to_disable = _SWITCHED_SECTIONS[dotted(section)]
        return f"; `{enabled}` enables it. To disable it, {how_to_disable}"
    siblings = fields_at(section, root)
    if longer_names := [sibling for sibling in siblings if name.lower() in _words(sibling)]:
        return f"; did you mean {' or '.join(longer_names)}?"
    best_here = max((_similarity(name, sibling) for sibling in siblings), default=0.0)
    scores = {field: (_similarity(name, field[-1]), -_distance(section, field)) for field in _field_paths(root)}
    best = max(scores.values())
    if best[0] < _MISPLACED_SIMILARITY or best[0] <= best_here:
        return did_you_mean(name, siblings)
    places = [dotted(field) for field, score in scores.items() if score == best]
    return f"; it belongs in another section: move it to {' or '.join(places)}"


def _words(field: str) -> list[str]:
    """Split a name in camel case into its words, in lower case."""
    return [word.lower() for word in re.split(r"(?=[A-Z])", field)]


def _similarity(typed: str, known: str) -> float:
    """Return how alike two field names are, from 0 to 1, ignoring case."""
    return difflib.SequenceMatcher(None, typed.lower()[:100], known.lower()).ratio()


def _distance(section: tuple[str, ...], field: tuple[str, ...]) -> int:
    """Return the number of levels up and down from a section to a field."""
    shared = sum(section[:depth] == field[:depth] for depth in range(1, len(section) + 1))
    return len(section) + len(field) - 2 * shared


@cache
def _field_paths(root: type[BaseModel]) -> tuple[tuple[str, ...], ...]:
    """Return the path of every field of a schema, without list indexes."""

    def walk(section: tuple[str, ...]) -> Iterator[tuple[str, ...]]:
        for name in fields_at(section, root):
            yield (*section, name)
            yield from walk((*section, name))

    return tuple(walk(()))


def _schedule_hint(error: ErrorDetails) -> str | None:
    """Suggest the correct form of a schedule field that was written in another tool's syntax; None if unclear."""
    field = error_path(error)[-1]
    value = error["input"]
    if error["type"] == "extra_forbidden":
        return (
            f"unknown field; write {FOREIGN_SCHEDULE_FIELDS[str(field)]}" if field in FOREIGN_SCHEDULE_FIELDS else None
        )
    if field in {"from", "to"} and isinstance(value, str | int) and (time := suggest_time(str(value))):
        return f'{_PATTERN_MESSAGES[TIME_OF_DAY]}; not {value}: write "{time}"'
    days = suggest_days(value) if isinstance(value, str) and "days" in error["loc"] else None
    return days and f"must be {', '.join(WEEKDAYS[:-1])} or {WEEKDAYS[-1]}, not {_short_text(value)}: write [{days}]"


def did_you_mean(wrong: str, known: Iterable[str]) -> str:
    """Return the message suffix `; did you mean X?` for the closest known name, or list all if none is close."""
    names = list(known)
    by_case = {name.lower(): name for name in names}
    near = difflib.get_close_matches(wrong.lower(), by_case, n=1, cutoff=0.6)
    if near:
        return f"; did you mean {by_case[near[0]]}?"
    return f"; known: {', '.join(names)}" if names else ""


def fields_at(path: Path, root: type[BaseModel] = LoadPolicy) -> tuple[str, ...]:
    """Return the field names of the schema section at a path; empty if the path is not a section."""
    model: type[BaseModel] | None = root
    for step in path:
        if isinstance(step, int):
            continue
        info = model.model_fields.get(step) if model is not None else None
        model = _section_model(info.annotation) if info is not None else None
    return tuple(info.alias or name for name, info in model.model_fields.items()) if model is not None else ()


def _section_model(annotation: Any) -> type[BaseModel] | None:
    """Find the pydantic model within a type annotation, looking inside unions and lists; None if there is none."""
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        return annotation
    sections = (_section_model(part) for part in get_args(annotation))
    return next((model for model in sections if model is not None), None)


def _entries(count: int) -> str:
    """Format a count as `1 entry` or `N entries`."""
    return "1 entry" if count == 1 else f"{count} entries"


def _short_text(value: object) -> str:
    """Format a value for an error message, escaped and truncated to 40 characters."""
    return one_line_text(value if isinstance(value, str) else str(value), 40)


def _describe_actual(value: object, kind: str) -> str:  # noqa: PLR0911 - a table of cases
    """Describe the rejected value for the end of an error message, such as `not a list`."""
    match value:
        case None:
            return "not empty"
        case bool():
            return f"not {str(value).lower()}" + (
                " (write it in quotes if text is meant)" if kind == "string_type" else ""
            )
        case int() | float() if kind == "string_type":
            return f'not a number; write "{value:.15g}" in quotes' if abs(value) < 1e15 else "not a number"
        case str():
            return f"not the text {_short_text(value)}" if kind in _TYPE_MESSAGES else f"not {_short_text(value)}"
        case list():
            return "not a list"
        case dict():
            return "not a mapping"
        case _:
            return f"not {_short_text(value)}"


def suggest_time(typed: str) -> str | None:
    """Convert a loosely written time such as `8pm`, `8` or `08:00:00` to `HH:MM`; return None if it is not a time."""
    clock = _CLOCK.fullmatch(typed.strip())
    if not clock:
        return None
    hour = int(clock[1])
    minute = clock[2] or "00"
    half = (clock[3] or "").lower()
    hour = hour % 12 + 12 * (half == "pm") if half and 1 <= hour <= 12 else hour
    return f"{hour:02}:{minute}" if hour < 24 or (hour, minute) == (24, "00") else None


def suggest_days(typed: str) -> str | None:
    """Return the days that the text names as a comma-separated list, or None if any part is not a day."""
    days = expand_days(typed)
    return ", ".join(days) if days else None
