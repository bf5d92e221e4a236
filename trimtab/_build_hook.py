"""A Hatch hook that links both distributions to the project's URL. Only this folder is in both of their sdists."""

import posixpath
import re
import runpy
from pathlib import Path
from typing import Any

from hatchling.metadata.plugin.interface import MetadataHookInterface

_PROJECT = runpy.run_path(str(Path(__file__).with_name("_project.py")))
_CODE_OR_LINK = re.compile(r"```.*?```|(?P<label>!?\[[^\[\]]*\])\((?P<path>[^)#: ]+)(?=[#)])", re.DOTALL)


class ProjectLinks(MetadataHookInterface):
    """Provides `readme` and `urls`. The option `folder` is the README's place in the repository."""

    def update(self, metadata: dict[str, Any]) -> None:
        """Make the README's links absolute, because relative ones break on a package index."""
        readme = Path(self.root, "README.md").read_text(encoding="utf-8")
        metadata["urls"] = {}
        if url := _PROJECT["PROJECT_URL"]:
            readme = _CODE_OR_LINK.sub(self._resolve_link, readme)
            metadata["urls"] = {"Source": url, "Documentation": f"{_PROJECT['DOCS']}/README.md"}
        metadata["readme"] = {"content-type": "text/markdown", "text": readme}

    def _resolve_link(self, match: re.Match[str]) -> str:
        if match["path"] is None:
            return match[0]
        path = posixpath.normpath(posixpath.join(self.config["folder"], match["path"]))
        url = _PROJECT["locate_file"](path, raw=match["label"].startswith("!"))
        return f"{match['label']}({url}"
