"""An MkDocs hook that gives each cell its column's name, so that `site.css` can stack tables on a phone."""

import re
from itertools import cycle

_TABLE = re.compile(r"<table>.*?</table>", re.DOTALL)
_HEADER = re.compile(r"<th\b[^>]*>(.*?)</th>", re.DOTALL)


def on_page_content(html: str, **_: object) -> str:
    """Add `data-label` to the cells of every table."""
    return _TABLE.sub(_label_cells, html)


def _label_cells(table: re.Match[str]) -> str:
    labels = cycle(re.sub(r'<[^>]*>|"', "", header) for header in _HEADER.findall(table[0]))
    return re.sub(r"<td\b", lambda _: f'<td data-label="{next(labels)}"', table[0])
