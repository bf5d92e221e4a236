"""Generation of the JSON Schema (draft 7) of policies and GPU pools, for editors."""

import json
from typing import Any

from trimtab_common.policy.base import DNS_NAME, QUEUE_NAME
from trimtab_common.policy.calendar import CALENDAR_DATE, TIME_OF_DAY, WEEKDAYS
from trimtab_common.policy.gpu_pool import POOL_REFERENCE, GpuPool
from trimtab_common.policy.normalize import BOOLEANS, INTEGER_TEXT
from trimtab_common.policy.presets import preset_names
from trimtab_common.policy.quantity import DURATION_PATTERN, any_case, duration_text
from trimtab_common.policy.schema import DNS_LABEL, LoadPolicy

DRAFT = "http://json-schema.org/draft-07/schema#"
_PERCENT_FIELDS = {("CpuTarget", "target"), ("CpuTarget", "between"), ("MemoryTarget", "target"), ("Steps", "percent")}
_ANNOTATIONS = frozenset({"title", "description", "default", "examples"})
_DAY = "(" + "|".join(any_case(day) for day in WEEKDAYS) + ")[a-zA-Z]*"
_DAYS = rf"^{_DAY}(\s*[-,]\s*{_DAY})*$"
_OTHER_SPELLINGS = {
    TIME_OF_DAY: r"^((0?[1-9]|1[0-2])(:[0-5][0-9])?\s*[aApP][mM]|[0-9]{1,2}:[0-5][0-9]:00)$",
    CALENDAR_DATE: r"^[0-9]{4}[-/.][0-9]{1,2}[-/.][0-9]{1,2}$",
}


def policy_schema() -> dict[str, Any]:
    """Build the JSON Schema of both kinds, including the preset names and the other spellings that are accepted."""
    schema = _to_draft_seven(LoadPolicy.model_json_schema(ref_template="#/definitions/{model}"))
    definitions: dict[str, Any] = schema.pop("$defs")
    pool = _to_draft_seven(GpuPool.model_json_schema(ref_template="#/definitions/{model}"))
    definitions |= pool.pop("$defs")
    preset = definitions["Signals"]["properties"]["preset"]
    preset["anyOf"] = [{"type": "string", "enum": list(preset_names())}, {"type": "null"}]
    _require_instances_unless_backlog(definitions["Spec"])
    for section in ("Slo", "Steps"):
        _allow_empty(schema, definitions, section)
    for owner in definitions.values():  # apiVersion and kind stay constants, because tools select a schema by them
        for name, field in owner.get("properties", {}).items():
            _allow_other_spellings(field, name, is_percent=(owner["title"], name) in _PERCENT_FIELDS)
    _allow_other_spellings(definitions["Mode"], "mode", is_percent=False)
    pool_name = definitions["GpuPoolMembership"]["properties"]["name"]
    definitions["Scaling"]["properties"]["gpuPool"]["anyOf"].append(pool_name)
    definitions["Duration"] = {
        "anyOf": [{"type": "string", "pattern": DURATION_PATTERN}, {"type": "integer", "minimum": 0, "maximum": 0}]
    }
    return {
        "$schema": DRAFT,
        "title": "Trimtab load policy",
        "description": "One service's load policy, or a pool of GPUs that several share.",
        "anyOf": [{"$ref": "#/definitions/GpuPool"}, {"$ref": "#/definitions/LoadPolicy"}],
        "definitions": {**definitions, "GpuPool": pool, "LoadPolicy": schema},
    }


def policy_schema_text() -> str:
    """Serialize the policy's JSON Schema as it is stored in `policies/policy.schema.json`."""
    return json.dumps(policy_schema(), indent=2, ensure_ascii=False) + "\n"


def _require_instances_unless_backlog(spec: dict[str, Any]) -> None:
    """Let a spec with a `backlog` and without `signals` omit `instances`, as the loader does."""
    spec["if"] = {"required": ["backlog"], "not": {"required": ["signals"]}}
    spec["else"] = {"required": spec.pop("required")}


def _to_draft_seven(node: Any) -> Any:
    """Convert a schema to draft 7 by wrapping each `$ref` that has siblings, and format duration defaults as text."""
    if isinstance(node, list):
        return [_to_draft_seven(item) for item in node]
    if not isinstance(node, dict):
        return node
    result = {key: _to_draft_seven(value) for key, value in node.items()}
    if "$ref" in result and len(result) > 1:
        result = {"allOf": [{"$ref": result.pop("$ref")}], **result}
    default = result.get("default")
    if result.get("pattern") == DURATION_PATTERN and isinstance(default, int | float):
        result["default"] = duration_text(default)
    return result


def _allow_other_spellings(node: dict[str, Any], name: str, *, is_percent: bool) -> None:
    """Widen a field's schema in place to the spellings that `normalize` accepts."""
    for child in (*node.get("anyOf", ()), *node.get("oneOf", ()), *filter(None, [node.get("items")])):
        _allow_other_spellings(child, name, is_percent=is_percent)
    if node.get("type") == "object":
        for values in (node.get("additionalProperties"), *node.get("patternProperties", {}).values()):
            if isinstance(values, dict):
                _add_alternatives(values, [{"type": "number"}, {"type": "boolean"}])
    elif node.get("pattern") == DURATION_PATTERN:
        del node["type"], node["pattern"]
        node["allOf"] = [{"$ref": "#/definitions/Duration"}]
    elif alternatives := _other_spellings(node, name, is_percent=is_percent):
        _add_alternatives(node, alternatives)


def _other_spellings(node: dict[str, Any], name: str, *, is_percent: bool) -> list[dict[str, Any]]:
    """Return the schemas of a field's alternative spellings, such as an integer written as a string."""
    kind = node.get("type")
    choices = BOOLEANS if kind == "boolean" else node.get("enum") or ([node["const"]] if "const" in node else [])
    if kind == "array":
        return [node["items"]] if name in {"days", "dates", "allow", "models", "namespaces"} else []
    if node.get("pattern") in {DNS_NAME, DNS_LABEL, QUEUE_NAME, POOL_REFERENCE}:
        return [{"type": "number"}]
    if kind == "integer":
        pattern = f"^{INTEGER_TEXT}" + (r"\s*%?$" if is_percent else "$")
    elif choices:
        pattern = _DAYS if name == "days" else "^(" + "|".join(map(any_case, choices)) + ")$"
    else:
        pattern = _OTHER_SPELLINGS.get(node.get("pattern", ""), "")
    return [{"type": "string", "pattern": pattern}] if pattern else []


def _add_alternatives(node: dict[str, Any], alternatives: list[dict[str, Any]]) -> None:
    """Turn a schema node, in place, into an `anyOf` of its current constraints and the alternatives."""
    strict = {key: node.pop(key) for key in list(node) if key not in _ANNOTATIONS}
    node["anyOf"] = [strict, *alternatives]


def _allow_empty(schema: dict[str, Any], definitions: dict[str, Any], section: str) -> None:
    """Allow null in every field that refers to a section, since a blank section means its defaults."""
    reference = {"$ref": f"#/definitions/{section}"}
    for owner in (schema, *definitions.values()):
        for name, node in owner.get("properties", {}).items():
            if node.get("allOf") == [reference] or node == reference:
                rest = {key: value for key, value in node.items() if key not in {"allOf", "$ref"}}
                owner["properties"][name] = {"anyOf": [reference, {"type": "null"}], **rest}
