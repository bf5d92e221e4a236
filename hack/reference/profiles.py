"""Generate the reference and the JSON Schema of server profiles."""

import json

from hack.reference.markdown import paragraphs
from hack.reference.policies import describe_kind
from trimtab_gateway.profiles.schema import ServerProfile

_HEAD = """# Profile reference

This page lists every field of a server profile. To start one, see [Write a profile](profiles.md).
For completion in an editor, save the [JSON Schema](profile.schema.json), and begin your file with
`# yaml-language-server: $schema=./profile.schema.json`.
"""


def profiles_page() -> str:
    """Return a table for each object of a profile."""
    return paragraphs(_HEAD, *describe_kind(ServerProfile, prefix=""))


def profile_schema_text() -> str:
    """Return the JSON Schema. Every list within a section may also be written as its only item."""
    schema = ServerProfile.model_json_schema()
    for section in schema["$defs"].values():
        for field in section["properties"].values():
            if field.get("type") == "array":
                as_list = {key: field.pop(key) for key in ("type", "items", "minItems") if key in field}
                field["anyOf"] = [as_list, as_list["items"]]
    return json.dumps({"$schema": "https://json-schema.org/draft/2020-12/schema", **schema}, indent=2) + "\n"
