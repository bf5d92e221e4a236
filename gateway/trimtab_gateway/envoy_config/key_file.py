"""Parses the file of API keys. No message quotes the file, because any part of it may be a key. This module is pure."""

import re
from collections.abc import Collection
from dataclasses import dataclass, field
from itertools import pairwise

from trimtab_common.decoding import decode_text
from trimtab_gateway.request.headers import MAX_TENANT_CHARACTERS

UNGUESSABLE_CHARACTERS = 20
"""A key of this length is hard to guess even if it was cut short, and is no word from a heading."""
LONG_RUN_SCORE = 5
KEY_PREFIX_SCORE = 3
"""These two signs of a generated key count as this many changes between digits and letters. Higher scores catch more
swapped columns, and refuse more tenants with unusual names."""
MAX_MODELS_CHARACTERS = 4000
"""The models of a key travel in a header of each request."""
ADMIN, DASHBOARD, METRICS, HIGH_PRIORITY = "admin", "dashboard", "metrics", "high-priority"
VERSION_LINE = "version: 2"
_GRANTS = {ADMIN: ADMIN, DASHBOARD: DASHBOARD, METRICS: METRICS, "highpriority": HIGH_PRIORITY}
_COMMENT = re.compile(r"(^|\s)#.*")
_PADDING = " ,;"
_VERSION = re.compile(r"""["']?version["']?[ ,;:=|]*["']?v?(?P<number>[0-9]{1,3})["']?""", re.IGNORECASE)
_ENTRY = re.compile(
    r"""(["']?)(?P<tenant>\w[\w.@/+-]*)\1 (?:\ ?[,;:=|]\ ?|\ ) (["']?)(?P<key>(?:(?![,;"'])[!-~])+)\3
        (?P<grants>[\ ,;].*)?""",
    re.VERBOSE | re.ASCII,
)
_MODELS = re.compile(r"""(?<![\w-])models? ?[=:] ?["']?(?P<names>[^ ,;"']+(?: ?, ?[^ ,;"']+)*)""", re.IGNORECASE)
_HEADING = re.compile(
    r"\W*[a-z_]+[ ,;:=|\"']+((api|access|secret)[ _-]?)?(key|token)s?(\W+(grants?|roles?))?\W*", re.IGNORECASE
)
_EMAIL_ADDRESS = re.compile(r"[\w.+-]+@[a-z0-9-]+(\.[a-z0-9-]+)*\.[a-z]{2,}", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Key:
    """Whose a key is, and what it may do beyond inference.

    Attributes:
        models: the only models that it may use; empty for all.
    """

    tenant: str
    grants: frozenset[str] = frozenset()
    models: tuple[str, ...] = ()


@dataclass(slots=True)
class KeyFile:
    """What is valid in a file.

    Attributes:
        problems: what is wrong with each other line.
    """

    text: str = ""
    keys: dict[str, Key] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)


def decode(data: bytes) -> str:
    """Return a file's text. Files that were joined with `cat` have byte order marks in the middle."""
    return decode_text(data, "replace").replace("\ufeff", "")


def is_cut_off(text: str, previous: KeyFile) -> bool:
    """Return whether a file ends before the key, or within a word, of a line that it had before."""
    last_line = text.rpartition("\n")[2]
    rests = (line.removeprefix(last_line) for line in previous.text.splitlines() if line.startswith(last_line))
    has_key = _ENTRY.match(" ".join(last_line.split())) is not None
    ends_word = [has_key and not rest[:1].strip() for rest in rests]
    return bool(last_line.strip() and ends_word) and not any(ends_word)


def parse_keys(text: str, previous: KeyFile | None = None) -> KeyFile:
    """Return the keys of the valid lines. The version line is optional.

    Args:
        previous: what is in force, if the file is read again because it has changed.
    """
    lines = [
        (line, " ".join(_COMMENT.sub("", line).split()).strip(_PADDING)) for line in text.splitlines(keepends=True)
    ]
    versions = {int(match["number"]) for _, entry in lines if (match := _VERSION.fullmatch(entry))}
    file = KeyFile(text)
    if versions - {2}:
        file.problems.append(f"expected the line `{VERSION_LINE}`, or no version")
    ambiguous = set()
    for number, (line, entry) in enumerate(lines, start=1):
        if not entry or _HEADING.fullmatch(entry) or _VERSION.fullmatch(entry):
            continue
        try:
            secret, key = _parse_entry(entry)
        except ValueError as error:
            file.problems.append(f"line {number}: {error}")
            continue
        if _may_be_truncated(line, secret, key, previous, file.keys):
            file.problems.append(f"line {number}: it may be truncated; if it is complete, end it with a newline")
        elif file.keys.setdefault(secret, key) != key:
            file.problems.append(f"line {number}: another line has the same key")
            ambiguous.add(secret)
    file.keys = {secret: key for secret, key in file.keys.items() if secret not in ambiguous}
    return file


def _parse_entry(entry: str) -> tuple[str, Key]:
    """Return the key of a line without comments or padding, and its description."""
    match = _ENTRY.fullmatch(entry)
    if match is None or len(match["tenant"]) > MAX_TENANT_CHARACTERS:
        raise ValueError("expected `TENANT KEY` and any grants in ASCII, such as team-a sk-3f9c, or a # comment")
    tenant, secret = match.group("tenant", "key")
    if _looks_swapped(tenant, secret):
        raise ValueError("expected the tenant first, and then its key")
    if len(secret) < UNGUESSABLE_CHARACTERS and (secret.isalpha() or not any(map(str.isalpha, secret))):
        raise ValueError("expected `TENANT KEY`, and a word or number is too weak; try `openssl rand -hex 24`")
    return secret, _parse_grants(tenant, match["grants"] or "")


def _parse_grants(tenant: str, text: str) -> Key:
    """Parse what follows the key."""
    names = (name.strip() for match in _MODELS.finditer(text) for name in match["names"].split(","))
    models = tuple(dict.fromkeys(names))
    words = re.findall(r"""[^ ,;|"']+""", _MODELS.sub(" ", text).lower())
    grants = {_GRANTS.get(re.sub("[-_]", "", word), "") for word in words}
    if "" in grants:
        raise ValueError(f"expected only {ADMIN}, {DASHBOARD}, {METRICS}, {HIGH_PRIORITY} or models=A,B after the key")
    if models and ADMIN in grants:
        raise ValueError(f"{ADMIN} can change any server, so it cannot be limited to models")
    if any("*" in name for name in models) or len("".join(models)) > MAX_MODELS_CHARACTERS:
        raise ValueError(f"expected whole model names without wildcards, of {MAX_MODELS_CHARACTERS} characters in all")
    return Key(tenant, frozenset(grants), models)


def _looks_swapped(tenant: str, secret: str) -> bool:
    """Return whether the first field looks more like a key than the second."""
    if _EMAIL_ADDRESS.fullmatch(secret) or (tenant.startswith("sk-") and len(secret) < UNGUESSABLE_CHARACTERS):
        return True
    return _randomness(tenant) >= 2 * _randomness(secret) + 3  # the margin lets a tenant be a UUID


def _randomness(text: str) -> int:
    """Score how much a field looks generated: by changes between digits and letters, long runs, and a key's prefix."""
    runs = re.findall(r"[A-Za-z0-9]+", text)
    changes: int = sum(left.isdigit() != right.isdigit() for run in runs for left, right in pairwise(run))
    has_long_run = max(map(len, runs), default=0) >= UNGUESSABLE_CHARACTERS
    has_key_prefix = text.lower().startswith(("sk-", "sk_"))
    return changes + LONG_RUN_SCORE * has_long_run + KEY_PREFIX_SCORE * has_key_prefix


def _may_be_truncated(line: str, secret: str, key: Key, previous: KeyFile | None, earlier: Collection[str]) -> bool:
    """Return whether a last line without a newline or a comment may have lost its grants, or the end of its key.

    A file that has just changed may still be written, so such a line only repeats what is in force. Many editors
    omit the last newline, so at the start it counts, unless its key looks cut short.
    """
    if line.splitlines() != [line] or _COMMENT.search(line):
        return False
    if previous is not None:
        return previous.keys.get(secret) != key
    if not line.endswith(secret) or secret in earlier:
        return False
    is_weakest = len(secret) < min([UNGUESSABLE_CHARACTERS, *map(len, earlier)])
    return is_weakest or any(other.startswith(secret) for other in earlier)
