"""Decide whether the manual shows an entry of the public surface."""

import re
from pathlib import Path

PAGES = ("README*.md", "docs/*.md", "examples/*/README.md")
_SPELLINGS = (
    (r"trimtab:\{NAMESPACE/NAME\}:queue:QUEUE(:.*)", r"P\1"),
    (r"trimtab:\{NAMESPACE/NAME\}(:.*)", r"}\1"),
    (r"trimtab/lua/(\w+)\.lua", r"`\1`"),
    (r"trimtab\.(?:\w+\.)*(\w+)(?:\(\w+\))?", r"\1"),
    (r"(?:make |trimtab[:/]|x-trimtab-|/).*", r"\g<0>"),
)
"""For entries that can be internal: a pattern of its name, and how the manual would spell it.

The other kinds, such as flags, policy fields, metrics and chart values, are documented as a whole.
"""


class Manual:
    """The text of the pages that users read. Pages about developing Trimtab promise nothing."""

    def __init__(self, root: Path) -> None:
        pages = [page for pattern in PAGES for page in sorted(root.glob(pattern))]
        self._text = "\n".join(page.read_text(encoding="utf-8") for page in pages)
        self._python_api = (root / "docs/python-api.md").read_text(encoding="utf-8")
        self._metrics = (root / "docs/metrics.md").read_text(encoding="utf-8")

    def shows(self, name: str) -> bool:
        """Return whether a reader can find this entry of `surface.txt`."""
        if python_name := re.fullmatch(r"trimtab(?:\.[a-z]\w*)*?\.([A-Z]\w*)\.(\w+)(\(\w+\))?", name):
            return self._shows_member(python_name[1], python_name[2])
        if reason := re.fullmatch(r"reason (\w+)", name):  # many codes are also plain words, such as Busy
            return _contains(self._text, f"`{reason[1]}`") or _contains(self._metrics, reason[1])
        for pattern, spelling in _SPELLINGS:
            if match := re.fullmatch(pattern, name):
                return _contains(self._text, match.expand(spelling))
        return True

    def _shows_member(self, class_name: str, member: str) -> bool:
        """Return whether the class's reference lists the member, or a page uses it."""
        sections = re.findall(rf"^### {class_name}\n(.*?)(?=^###? |\Z)", self._python_api, re.DOTALL | re.MULTILINE)
        listed = re.search(rf"(?:`|^ +){member}\b", "".join(sections), re.MULTILINE)
        return bool(listed) or _contains(self._text, f".{member}")


def _contains(text: str, spelling: str) -> bool:
    """Return whether the text has this spelling, other than as part of a longer name."""
    before = r"(?<!\w)" if spelling[0].isalnum() else ""
    after = r"(?![\w-])" if spelling[-1].isalnum() else ""
    flags = re.IGNORECASE if spelling.startswith("x-") else re.NOFLAG  # an HTTP header
    return re.search(before + re.escape(spelling) + after, text, flags) is not None
