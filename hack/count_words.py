"""Count the words of the hand-written manual: `make docs-words`.

The count covers headings, prose and tables in `docs/*.md`. It leaves out generated pages, translations, code blocks,
and tokens without a letter or digit, such as a table's bars. The second column is `wc -w` of the same pages.
"""

import re

from hack.reference.pages import DOCS, GENERATORS
from lab.manual import BLOCK


def count_words(page: str) -> int:
    """Count the words outside code blocks."""
    return sum(1 for token in BLOCK.sub("", page).split() if re.search(r"\w", token))


if __name__ == "__main__":
    paths = [path for path in sorted(DOCS.glob("*.md")) if path.name not in GENERATORS and ".zh" not in path.suffixes]
    pages = {path.name: path.read_text() for path in paths}
    pages["total"] = "\n".join(pages.values())
    for name, text in pages.items():
        print(f"{count_words(text):6} {len(text.split()):6} {name}")
