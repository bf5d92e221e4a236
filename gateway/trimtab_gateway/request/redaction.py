"""Removes ids, file names and keys from what the dashboard shows of a request. This module is pure."""

import re
from urllib.parse import unquote

from trimtab_gateway.profiles.routes import Route
from trimtab_gateway.request.ids import is_random

HIDDEN = "*"
MAX_NAME_CHARACTERS = 24
"""A longer segment of an unknown path is hidden. More shows longer routes, and also longer secrets."""
_NAME = re.compile(r"v\d{1,2}((alpha|beta)\d?)?|[a-z]{3,}2[a-z]{3,}|([A-Z]?[a-z]{2,}+[_-]?)*+")
"""A version, a name such as txt2img, or words."""
_KEY_PREFIX = re.compile(r"(sk|pk|hf|key|token|secret)[_-]")


def redact_path(path: str, route: Route) -> str:
    """Keep only the segments that a route's patterns spell out, or, without patterns, those that are plain words."""
    segments = path.split("/")
    if route.patterns:
        names = {name for pattern in route.patterns for each in pattern.paths for name in each.split("/")}
    else:
        names = {segment for segment in segments if _is_name(unquote(segment))}
    return "/".join(segment if segment in names else HIDDEN for segment in segments) or "/"


def redact_model(model: str) -> str:
    """Hide a name that no server lists if it looks like an id or a key."""
    is_secret = _KEY_PREFIX.match(model) or any(map(is_random, re.findall(r"[\w-]+", model)))
    return HIDDEN if is_secret else model


def _is_name(segment: str) -> bool:
    """Return whether a segment looks like a part of a route, and not like a value."""
    is_words = len(segment) <= MAX_NAME_CHARACTERS and _NAME.fullmatch(segment) is not None
    return is_words and not (_KEY_PREFIX.match(segment) or is_random(segment))
