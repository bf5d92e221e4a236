"""Warn about entries of `routing.models` that no client would send. They replace the servers' own names."""

import re
import unicodedata
from collections.abc import Iterator

from trimtab_common.policy.lookalikes import describe_lookalike
from trimtab_common.policy.schema import Spec
from trimtab_common.policy.yaml import Path, one_line_text

_NAME_PUNCTUATION = frozenset("-_./:@+=~#%\\")
"""What model names contain besides letters and digits: they are repository names, tags, versions and file paths."""
_SEPARATOR_NAME = re.compile(r"COMMA\b|SEMICOLON|VERTICAL LINE|MIDDLE DOT|BULLET|AMPERSAND|DANDA")
_QUOTE_NAME = re.compile(r"QUOT|APOSTROPHE|^GRAVE ACCENT|CORNER BRACKET")
_INVISIBLE_NAME = re.compile(r"FILLER|VARIATION SELECTOR|GRAPHEME JOINER")
"""Invisible characters that Unicode classifies as letters or marks."""
_LIST_ADVICE = "write several names as [a, b]"
_ALL_MODELS_ADVICE = "list each name, or remove `models` to use those that the servers list"
_PATTERNS = (
    (re.compile(r"\$\{|\$\(|^\$\w|\{\{|^<.*>$"), "it looks like a placeholder, which Trimtab does not expand"),
    (re.compile(r"(?i)[*?^$]|\.\+|\.\.\.|^(all|any)$"), f"there are no wildcards or patterns; {_ALL_MODELS_ADVICE}"),
    (re.compile(r"(?i)^https?://"), "write the `model` that clients send, not a URL"),
    (re.compile(r"^-|[.:]$"), "remove the punctuation around it"),
)


def model_name_warnings(spec: Spec) -> Iterator[tuple[Path, str]]:
    """Yield the field and message of each model name that is probably a mistake."""
    names = spec.routing.models if spec.routing is not None else None
    for index, name in enumerate(names or ()):
        path = ("spec", "routing", "models", index)
        if problem := _describe_problem(name):
            yield path, f'"{one_line_text(name)}" is one name, and requests must match it exactly: {problem}'
        elif names and name in names[:index]:
            yield path, f'"{one_line_text(name)}" is listed twice'


def _describe_problem(name: str) -> str | None:
    """Say what is wrong with a model name, and how to correct it; None if it is plausible."""
    if name != name.strip():
        return "remove the whitespace around it"
    plain = unicodedata.normalize("NFKC", name)
    for pattern, problem in _PATTERNS:
        if pattern.search(plain):
            return problem
    # A space often only follows the real mistake, such as a comma.
    for character in sorted(name, key=lambda character: character == " "):
        if character_problem := _describe_character(character):
            return character_problem
    return _describe_mixed_alphabets(name)


def _describe_character(character: str) -> str | None:
    """Say why a character does not belong in a model name; None if it may. Letters of any script do."""
    if character in _NAME_PUNCTUATION:
        return None
    unicode_name = unicodedata.name(character, "")
    label = f"U+{ord(character):04X} {unicode_name}".strip()
    category = unicodedata.category(character)[0]
    if character.isspace():
        problem = f"it contains whitespace ({label}); {_LIST_ADVICE}"
    elif category == "C" or _INVISIBLE_NAME.search(unicode_name):
        problem = f"remove the invisible character {label}"
    elif category in "LMN":
        return describe_lookalike(character)
    elif _QUOTE_NAME.search(unicode_name):
        problem = f"remove the quotation mark `{character}` ({label})"
    elif _SEPARATOR_NAME.search(unicode_name):
        problem = f"`{character}` ({label}) does not separate names here; {_LIST_ADVICE}"
    else:
        problem = describe_lookalike(character) or f"it contains `{character}` ({label}); {_LIST_ADVICE}"
    return problem


def _describe_mixed_alphabets(name: str) -> str | None:
    """Name a Cyrillic letter within a Latin word, where it looks like a Latin one; None if there is none."""
    match = re.search(r"(?<=[A-Za-z])[\u0400-\u04ff]|[\u0400-\u04ff](?=[A-Za-z])", name)
    return match and f"`{match[0]}` is {unicodedata.name(match[0])}, not a Latin letter"
