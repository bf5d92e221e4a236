"""Rewrite the generated pages in docs/: `make reference`."""

from hack.reference.pages import DOCS, GENERATORS, render
from hack.reference.profiles import profile_schema_text

for name in GENERATORS:
    (DOCS / name).write_text(render(name))
(DOCS / "profile.schema.json").write_text(profile_schema_text())
