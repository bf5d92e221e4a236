"""Generate the policy reference from the JSON Schema of each kind of document."""

import json
import pkgutil
from collections.abc import Iterator
from importlib import import_module
from typing import Any

from hack.reference.markdown import inline, paragraphs, table
from trimtab_common import policy
from trimtab_common.policy.base import Section
from trimtab_common.policy.quantity import DURATION_PATTERN, duration_text
from trimtab_common.policy.schema import LoadPolicy

_HEAD = """# Policy reference

This page lists every field of the documents in a policy folder. To start one, see [Write a policy](policies.md).
"""
type Schema = dict[str, Any]


def policies_page() -> str:
    """Return a section for each kind of document, and within it a table for each object."""
    sections: list[str] = []
    for kind in _kinds():
        prefix = "" if kind is LoadPolicy else f"{kind.__name__} "
        sections += describe_kind(kind, prefix)
    return paragraphs(_HEAD, *sections)


def _kinds() -> list[type[Section]]:
    """Find the models of whole documents, with `LoadPolicy` first."""
    for module in pkgutil.iter_modules(policy.__path__):
        import_module(f"{policy.__name__}.{module.name}")
    kinds = [model for model in Section.__subclasses__() if {"apiVersion", "spec"} <= set(model.model_fields)]
    return sorted(kinds, key=lambda kind: (kind is not LoadPolicy, kind.__name__))


def describe_kind(kind: type[Section], prefix: str) -> Iterator[str]:
    """Yield the sections of one kind, with prefixed headings. An object that several fields share is described once."""
    schema = kind.model_json_schema()
    definitions = schema["$defs"]
    headings: dict[str, str] = {}

    def describe(node: Schema, path: str) -> Iterator[str]:
        """Yield the table of an object's fields, and then the sections of the objects that they introduce."""
        rows = []
        introduced = []
        for name, field in node["properties"].items():
            types = []
            for option in _options(field, definitions):
                if not option.get("properties"):
                    types.append(_type(option))
                    continue
                if option["title"] not in headings:
                    headings[option["title"]] = f"{prefix}{path}{name}"
                    introduced.append((option, f"{path}{name}."))
                anchor = headings[option["title"]].lower().replace(".", "").replace(" ", "-")
                types.append(f"[{'list' if field.get('type') == 'array' else 'object'}](#{anchor})")
            default = "required" if name in node.get("required", ()) else _default(field)
            description = field.get("description") or option.get("description", "")
            type_text = "ratio" if "1%" in json.dumps(field) else " or ".join(dict.fromkeys(types))
            rows.append((f"`{name}`", type_text, default, inline(description)))
        yield paragraphs(inline(node.get("description", "")), table(["field", "type", "default", "description"], rows))
        for child, child_path in introduced:
            yield f"### {headings[child['title']]}"
            yield from describe(child, child_path)

    yield f"## {kind.__name__}"
    yield from describe(schema, "")


def _options(field: Schema, definitions: Schema) -> Iterator[Schema]:
    """Yield the schemas that a field accepts, without null. A list of objects stands for its items."""
    if alternatives := field.get("anyOf") or field.get("oneOf"):
        for alternative in alternatives:
            yield from _options(alternative, definitions)
    elif reference := field.get("$ref") or field.get("items", {}).get("$ref"):
        yield definitions[reference.rpartition("/")[2]]
    elif field.get("type") != "null":
        yield field


def _type(schema: Schema) -> str:
    """Name a type that has no fields."""
    if choices := schema.get("enum") or ([schema["const"]] if "const" in schema else None):
        return " or ".join(f"`{choice}`" for choice in choices)
    if schema.get("pattern") == DURATION_PATTERN:
        return "duration"
    if schema.get("properties") == {}:
        return "`{}`"
    if schema["type"] == "integer" and {"minimum", "maximum"} <= set(schema):
        return f"{schema['minimum']:,} to {schema['maximum']:,}"
    return {"array": "list", "object": "map"}.get(schema["type"], schema["type"])


def _default(field: Schema) -> str:
    """Format a field's default, or return "" if it has none, or its description says what applies instead."""
    value = field.get("default")
    if value is None or "Default:" in field.get("description", ""):
        return ""
    if field.get("pattern") == DURATION_PATTERN:
        value = duration_text(value)
    return f"`{value if isinstance(value, str) else json.dumps(value)}`"
