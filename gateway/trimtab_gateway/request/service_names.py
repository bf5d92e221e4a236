"""The normal form of a service's name. This module is pure."""

import re

MAX_NAME_CHARACTERS = 63


def service_name_of(name: str) -> str:
    """Return the form of a given name or a model's that can be part of a path, a Redis key and a label."""
    words = re.findall(r"[a-z0-9]+", name.lower())
    return "-".join(words)[-MAX_NAME_CHARACTERS:].strip("-")
