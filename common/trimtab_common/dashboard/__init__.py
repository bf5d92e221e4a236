"""The HTTP server, styles and charts that the controller's and the gateway's dashboards share."""

from __future__ import annotations

from importlib.resources import files

CONTENT_TYPES = {
    "": "text/html; charset=utf-8",
    "page.css": "text/css; charset=utf-8",
    "page.js": "text/javascript; charset=utf-8",
}
"""A dashboard's files, by their path below its root."""


def read_page_file(package: str, name: str) -> bytes:
    """Return one of `CONTENT_TYPES` from a package's `page` folder. Styles and scripts start with the shared part."""
    folder = files(package) / "page"
    if not name:
        return (folder / "page.html").read_bytes()
    return (files(__name__) / name).read_bytes() + (folder / name).read_bytes()
