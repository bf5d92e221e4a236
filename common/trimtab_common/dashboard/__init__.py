"""The HTTP server, styles and charts that the controller's and the gateway's dashboards share."""

from importlib.resources import files
from pathlib import PurePath

CONTENT_TYPES = {
    "": "text/html; charset=utf-8",
    "page.css": "text/css; charset=utf-8",
    "page.js": "text/javascript; charset=utf-8",
}
"""A dashboard's files, by their path below its root."""

SHARED_FILES = {"page.css": ["page.css"], "page.js": ["page.js", "idiomorph/idiomorph.min.js", "filter.js", "view.js"]}
"""The files of this package that precede a dashboard's own styles and script."""


def read_page_file(package: str, name: str) -> bytes:
    """Return one of `CONTENT_TYPES` from a package's `page` folder.

    A style sheet or script is joined from the shared files, the folder's other files of its type, and the named one.
    """
    folder = files(package) / "page"
    if not name:
        return (folder / "page.html").read_bytes()
    suffix = PurePath(name).suffix
    helpers = sorted(file.name for file in folder.iterdir() if file.name.endswith(suffix) and file.name != name)
    parts = [*(files(__name__) / shared for shared in SHARED_FILES[name]), *(folder / own for own in (*helpers, name))]
    return b"\n".join(part.read_bytes() for part in parts)
