"""Rewrite the generated pages in docs/: `make reference`."""

from hack.reference.pages import DOCS, GENERATORS, render

for name in GENERATORS:
    (DOCS / name).write_text(render(name))
