"""Label and field selectors, as list requests carry them."""

import re
from collections.abc import Mapping
from typing import Any

from lab.cluster.api import ApiError

_SET = re.compile(r"^(?P<key>\S+)\s+(?P<op>in|notin)\s*\((?P<values>[^)]*)\)$")
_EQUAL = re.compile(r"^(?P<key>[^=!\s]+)\s*(?P<op>==|=|!=)\s*(?P<value>\S*)$")
_EXISTS = re.compile(r"^(?P<no>!?)\s*(?P<key>[\w./-]+)$")


def matches_labels(selector: str, labels: Mapping[str, str]) -> bool:
    """Return whether labels match a selector such as `app=web,tier in (a, b),!canary`."""
    return all(_matches(part.strip(), labels) for part in re.split(r",(?![^(]*\))", selector) if part.strip())


def matches_fields(selector: str, document: dict[str, Any]) -> bool:
    """Return whether an object matches a selector such as `metadata.name=web,status.phase!=Running`."""
    for part in filter(None, selector.split(",")):
        match = _EQUAL.match(part)
        if match is None:
            raise ApiError(400, "BadRequest", f"invalid field selector: {part}")
        value: Any = document
        for key in match["key"].split("."):
            value = value.get(key, "") if isinstance(value, dict) else ""
        if (str(value) == match["value"]) == (match["op"] == "!="):
            return False
    return True


def format_selector(selector: Mapping[str, Any]) -> str:
    """Format a LabelSelector object, including its expressions, as a selector string."""
    parts = [f"{key}={value}" for key, value in sorted(selector.get("matchLabels", {}).items())]
    for rule in selector.get("matchExpressions", ()):
        values = ",".join(rule.get("values", ()))
        forms = {"Exists": rule["key"], "DoesNotExist": f"!{rule['key']}"}
        parts.append(forms.get(rule["operator"]) or f"{rule['key']} {rule['operator'].lower()} ({values})")
    return ",".join(parts)


def _matches(part: str, labels: Mapping[str, str]) -> bool:
    if match := _SET.match(part):
        values = {value.strip() for value in match["values"].split(",")}
        return (labels.get(match["key"]) in values) == (match["op"] == "in")
    if match := _EQUAL.match(part):
        return (labels.get(match["key"]) == match["value"]) != (match["op"] == "!=")
    if match := _EXISTS.match(part):
        return (match["key"] in labels) != bool(match["no"])
    raise ApiError(400, "BadRequest", f"unable to parse requirement: {part}")
