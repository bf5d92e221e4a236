"""Helpers that turn help texts and docstrings into Markdown."""

import re
from collections.abc import Iterable, Sequence

from trimtab._project import DOCS

_MANUAL_PAGE = re.compile(rf"\b(?:{re.escape(DOCS)}|docs)/([\w-]+\.md(?:#[\w-]+)?)")
_CODE_SPAN = re.compile(r"(`[^`]*`)")
_FLAG = re.compile(r"(?<![\w-])--[a-z][a-z-]*[a-z]")


def inline(text: str) -> str:
    """Return a text as one line, with flags as code, pages of the manual as links, and no accidental markup."""
    parts = _CODE_SPAN.split(" ".join(text.split()))
    for index in range(0, len(parts), 2):
        escaped = parts[index].replace("<", "&lt;").replace("*", r"\*")
        parts[index] = _MANUAL_PAGE.sub(r"[\1](\1)", _FLAG.sub(r"`\g<0>`", escaped))
    return "".join(parts)


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table, or "" if it has no rows."""
    lines = ["| " + " | ".join(cell.replace("|", r"\|") for cell in row) + " |" for row in rows]
    return "\n".join([f"| {' | '.join(header)} |", "|---" * len(header) + "|", *lines]) if lines else ""


def paragraphs(*blocks: str) -> str:
    """Join the blocks that are not empty."""
    return "\n\n".join(block.strip() for block in blocks if block)
