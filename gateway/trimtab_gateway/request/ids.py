"""Finds the random ids in a URL or a JSON body, on a server without a profile. This module is pure."""

import json
import re
from urllib.parse import unquote

MAX_IDS = 8
"""The ids that are taken from one URL or body. More cost CPU time and room in the table."""
MIN_MIXED_CASE_CHARACTERS = 16
"""A shorter id in base64 cannot be told from a name."""

_TOKEN = r"[A-Za-z0-9_-]{8,128}"  # noqa: S105 - not a secret
_IN_URL = re.compile(rf"[/=]({_TOKEN})(?=[/?&.:]|$)")
_IN_JSON = re.compile(rf'["/=]({_TOKEN})(?=[/?&.\\]|"(?!\s*:))')
_RANDOM_PART = re.compile(
    r"[0-9a-fA-F]{8}-[0-9a-fA-F]{4}-[0-9a-fA-F]{4}-"  # a UUID
    r"|(?<![^_-])[0-9a-f]{8,}(?![^_-])"
    r"|(?<![^_-])(?=[A-Za-z]*[0-9])[A-Za-z0-9]{16,}|[A-Z]{20}|[a-z]{22}"
)
_UPPER_CASE = re.compile(r"[A-Z]")
_LOWER_CASE = re.compile(r"[a-z]")
_DATE_OR_COUNTER = re.compile(r"(?<![^_-])(?:19|20|00)[0-9]{6}(?:[0-9]{6})?(?![^_-])(?!-\w{4}-\w{4}-)")
_NAME_PART = re.compile(
    r"(?:[A-Z]{2,4})?(?:(?=[AEIOU]|.?[a-z]{0,2}[aeiouy])[A-Z]?[a-z]{2,}+)++[A-Z]{0,2}[0-9]*|\w{0,4}"
)
"""Words that can be pronounced, or an abbreviation."""


def ids_in_url(target: str) -> list[str]:
    """Return the ids among the segments of a path, the names of files, and the values of a query."""
    return _keep_random(_IN_URL.findall(unquote(target)))


def ids_in_json(text: str) -> list[str]:
    """Return the ids that are a whole value, or a part of a link."""
    return _keep_random(_IN_JSON.findall(text))


def ids_outside_lists(text: str) -> list[str]:
    """Return the ids of a JSON document that are not only in a list of records, such as the results of a search."""
    try:
        return ids_in_json(json.dumps(_drop_lists(json.loads(text))))
    except ValueError, RecursionError:  # it may have been cut off
        return ids_in_json(text.partition("[")[0])


def _drop_lists(value: object) -> object:
    if isinstance(value, dict):
        return {name: _drop_lists(field) for name, field in value.items()}
    return [item for item in value if isinstance(item, str)] if isinstance(value, list) else value


def is_random(token: str) -> bool:
    """Return whether a token is a UUID, hexadecimal, or base64 and the like, with or without a prefix.

    Names such as `Llama-3-70B-Instruct` and `en-US-AvaMultilingualNeural` are not, and neither are dates.
    """
    if _RANDOM_PART.search(_DATE_OR_COUNTER.sub("", token)):
        return True
    if len(token) < MIN_MIXED_CASE_CHARACTERS or not (_UPPER_CASE.search(token) and _LOWER_CASE.search(token)):
        return False
    return not all(map(_NAME_PART.fullmatch, re.split(r"[_-]", token)))


def _keep_random(tokens: list[str]) -> list[str]:
    ids = []
    for token in dict.fromkeys(tokens):
        if is_random(token):
            ids.append(token)
            if len(ids) == MAX_IDS:
                break
    return ids
