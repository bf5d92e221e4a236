"""The patterns of routes, such as `GET|DELETE /v1/videos/{id}(/content)?`. This module is pure.

The picker, Envoy's routes and its Lua filters all match by them, so a pattern has only what all three can express.
"""

import re
from functools import cached_property
from urllib.parse import unquote

METHODS = ("GET", "POST", "PUT", "PATCH", "DELETE")
MAX_SPELLINGS = 200
"""Bounds the paths that one pattern's alternatives stand for, each of which Lua checks in turn."""
MAX_DECODINGS = 4
"""How deeply a path is percent-decoded. `access.lua` refuses a deeper one."""
MAX_PATH_CHARACTERS = 2048
"""The part of a path that is matched, which bounds the time for a pattern with several wildcards."""

_TOKEN = re.compile(r"/\*\*|\{[A-Za-z_]\w*\}|\)\?|[()|*]|[\w/.:=@~,+-]", re.ASCII)
_INNERMOST_GROUP = re.compile(r"\(([^()]*)\)(\??)")
_REGEX_BY_TOKEN = {"/**": "(?:/[^?]*)?", "*": "[^/?]*", "(": "(?:", ")": ")", ")?": ")?", "|": "|"}
_BLANKS = "".join(map(chr, range(33)))


class RoutePattern:
    """Methods and a path. The constructor raises `ValueError` with the cause if the text is invalid.

    Attributes:
        methods: GET implies HEAD. A pattern that names none has all but OPTIONS.
        paths: the path with each choice of its alternatives.
    """

    def __init__(self, text: str, *, covers_subpaths: bool = False) -> None:
        *words, path = text.split() or [""]
        self.methods = _parse_methods(" ".join(words))
        if invalid := _TOKEN.sub("", path):
            raise ValueError(
                f"unexpected {invalid[0]!r}; a path has no query, and may use *, /**, {{name}}, (a|b) and (a)?"
            )
        self.paths = _expand(path)
        if not all(each.startswith("/") for each in self.paths):
            raise ValueError("expected a path that begins with /, as in POST /generate")
        self._tokens = _TOKEN.findall(path.rstrip("/") + ("/**" if covers_subpaths else ""))
        self.placeholders = [token[1:-1] for token in self._tokens if token.startswith("{")]

    @property
    def regex(self) -> str:
        """The path as a regular expression for Python and RE2, with a group for each placeholder."""
        parts = ("([^/?]+)" if each[0] == "{" else _REGEX_BY_TOKEN.get(each, re.escape(each)) for each in self._tokens)
        return "".join(parts) + "/?"

    @cached_property
    def _compiled(self) -> re.Pattern[str]:
        return re.compile(self.regex, re.IGNORECASE)

    def match(self, method: str, path: str) -> dict[str, str] | None:
        """Return the values of the placeholders if a request with a normalized path matches, and otherwise None."""
        match = self._compiled.fullmatch(path) if method in self.methods else None
        if match is None:
            return None
        return {name: value for name, value in zip(self.placeholders, match.groups(), strict=True) if value}

    def lua_patterns(self) -> list[str]:
        """Return the paths as Lua patterns, in lower case."""
        return ["".join(map(_to_lua, _TOKEN.findall(path.rstrip("/").lower()))) for path in self.paths]


def normalize(path: str) -> str:
    """Return a path as the most lenient server would read it, so that no spelling avoids a route's class."""
    for _ in range(MAX_DECODINGS if "%" in path else 0):
        path = unquote(path)
    segments = re.split(r"[/\\]", re.split(r"[?#\0]", path, maxsplit=1)[0])
    names = (segment.partition(";")[0].strip(_BLANKS) for segment in segments)
    return "/" + "/".join(name for name in names if name not in ("", "."))[:MAX_PATH_CHARACTERS]


def _parse_methods(text: str) -> tuple[str, ...]:
    """Return the methods in a list such as `GET|POST` or `get, post`."""
    methods = tuple(re.findall(r"[^\s|,]+", text.upper())) or METHODS
    for method in methods:
        if method not in METHODS:
            raise ValueError(f"unknown method {method!r}; expected {', '.join(METHODS)}, and then one path")
    return (*methods, "HEAD") if "GET" in methods else methods


def _expand(path: str) -> list[str]:
    """Return a path with each choice of its alternatives."""
    paths = [path]
    while any(map(_INNERMOST_GROUP.search, paths)):
        paths = list(dict.fromkeys(choice for each in paths for choice in _expand_one_group(each)))
        if len(paths) > MAX_SPELLINGS:
            raise ValueError(f"it stands for more than {MAX_SPELLINGS} paths; split it")
    if any(character in paths[0] for character in "()|"):
        raise ValueError("unbalanced parentheses; write alternatives as (a|b)")
    return paths


def _expand_one_group(path: str) -> list[str]:
    """Return a path with each choice in its first group."""
    group = _INNERMOST_GROUP.search(path)
    if group is None:
        return [path]
    choices = group[1].split("|") + ([""] if group[2] else [])
    return [path[: group.start()] + choice + path[group.end() :] for choice in choices]


def _to_lua(token: str) -> str:
    """Translate one token of a path without alternatives."""
    if token.startswith("{"):
        return "[^/]+"
    return {"/**": ".*", "*": "[^/]*", ".": "%.", "-": "%-", "+": "%+"}.get(token, token)
