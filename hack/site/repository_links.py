"""An MkDocs hook that keeps links from the manual to the rest of the repository working on the site.

The site must work without a network, so it includes each linked file under `repository/`: Markdown as a page, and
anything else as plain text. Links are followed from those pages too.
"""

import os
import re
from collections.abc import Callable
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.exceptions import PluginError
from mkdocs.structure.files import File, Files, InclusionLevel

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
_CODE_OR_LINK = re.compile(r"```.*?```|\]\((?P<target>[^)#: ]+)(?=[#)])", re.DOTALL)
_NOT_SEARCHED = "---\nsearch: {exclude: true}\n---\n"


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the files that pages link to, and point the links at them."""
    pending = [(Path(file.abs_src_path), file) for file in files.documentation_pages()]

    def include(path: Path) -> str:
        """Return the place of a path on the site, and add it if it is not there yet."""
        if path.is_relative_to(DOCS):
            return path.relative_to(DOCS).as_posix()
        uri, text = _copy(path)
        if files.get_file_from_path(uri) is None:
            file = File.generated(config, uri, content=text, inclusion=InclusionLevel.NOT_IN_NAV)
            files.append(file)
            if path.suffix == ".md":
                pending.append((path, file))
        return uri

    while pending:
        source, page = pending.pop()
        page.content_string = _rewrite_links(page, source, include)
    return files


def _copy(path: Path) -> tuple[str, str]:
    """Return the place and the text of a file's copy, or of a folder's listing."""
    uri = f"repository/{path.relative_to(ROOT).as_posix()}"
    if path.is_dir():
        names = sorted(child.name for child in path.iterdir() if not child.name.startswith((".", "__pycache__")))
        return f"{uri}.txt", "\n".join(names)
    text = path.read_text(encoding="utf-8")
    return (uri, _NOT_SEARCHED + text) if path.suffix == ".md" else (f"{uri}.txt", text)


def _rewrite_links(page: File, source: Path, include: Callable[[Path], str]) -> str:
    """Return a page's text with each relative link leading to its target's place on the site."""

    def rewrite(match: re.Match[str]) -> str:
        if match["target"] is None:
            return match[0]
        target = (source.parent / match["target"]).resolve()
        if not target.exists() or not target.is_relative_to(ROOT):
            raise PluginError(f"{source.relative_to(ROOT)} links to {match['target']}, which is not in the repository")
        return "](" + os.path.relpath(include(target), Path(page.src_uri).parent)

    return _CODE_OR_LINK.sub(rewrite, page.content_string)
