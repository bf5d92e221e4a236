"""Name characters that look like YAML syntax but are not, such as full-width punctuation and no-break spaces."""

import re
import unicodedata

_LOOKALIKE = re.compile(
    "[\uff01-\uff5e\u3000-\u3002\u3010\u3011\u00a0\u2000-\u200d\u2010-\u2015\u2018\u2019\u201c\u201d\u202f\u2060\u2212\ufeff]"
)
_REPLACEMENTS = {
    **dict.fromkeys("\u2010\u2011\u2012\u2013\u2014\u2015\u2212", "-"),
    **dict.fromkeys("\u2018\u2019", "'"),
    **dict.fromkeys("\u201c\u201d", '"'),
    **dict.fromkeys("\u200b\u200c\u200d\u2060\ufeff", ""),
    "\u3001": ",",
    "\u3002": ".",
    "\u3010": "[",
    "\u3011": "]",
}
"""Characters that Unicode normalization does not map to the ASCII that was meant."""
_QUOTED_OR_COMMENT = re.compile(r"""  "(?:\\.|[^"\\])*"  |  '[^']*'  |  (?:^|[ \t])\#.*  """, re.VERBOSE)
_LOOKBACK_LINES = 4
"""A parser notices a missing colon some lines later. Looking further back would blame unrelated text."""


def describe_lookalike(text: str) -> str | None:
    """Name the first look-alike character in the text and its replacement, or return None if there is none."""
    match = _LOOKALIKE.search(text)
    if match is None:
        return None
    character = match[0]
    name = f"U+{ord(character):04X} {unicodedata.name(character)}"
    replacement = _REPLACEMENTS.get(character, unicodedata.normalize("NFKC", character))
    if not replacement:
        return f"remove the invisible character {name}"
    if replacement == " ":
        return f"replace {name} with an ordinary space"
    followed_by = " and a space" if replacement == ":" else ""
    return f"replace `{character}` ({name}) with `{replacement}`{followed_by}"


def find_lookalike_before(text: str, error_line: int) -> tuple[int, str] | None:
    """Return the line and description of a look-alike character that may have caused a syntax error."""
    lines = text.split("\n")[:error_line]
    remaining = _LOOKBACK_LINES
    for number in range(len(lines), 0, -1):
        syntax = _QUOTED_OR_COMMENT.sub("", lines[number - 1][:1000])
        if description := describe_lookalike(syntax):
            return number, description
        remaining -= bool(syntax.strip())
        if not remaining:
            break
    return None
