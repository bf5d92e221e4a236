"""One setting links the packages and the programs' messages to the project, and both build without it."""

import ast
import re
import shutil
import subprocess
import sys
from importlib.metadata import Distribution
from pathlib import Path

import pytest

pytestmark = pytest.mark.integration
ROOT = Path(__file__).parents[2]
URL = "https://git.example/team/trimtab"
PACKAGES = ("common", "controller", "gateway", "trimtab")
NOT_RELATIVE = "[a](https://other.example/a.md) [b](#b)\n```python\nhandlers[0](request)\n```\n"


def python(*arguments, cwd):
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=cwd, stdout=subprocess.PIPE, text=True, check=True, timeout=60).stdout


def build(folder, project, url, readme):
    """Build a project's sdist, and from that its wheel. Return the unpacked wheel and its metadata."""
    clone = folder / "clone"
    for name in PACKAGES:
        shutil.copytree(ROOT / name, clone / name, symlinks=True, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "LICENSE", "NOTICE"):
        shutil.copy(ROOT / name, clone)
    setting = clone / "trimtab" / "_project.py"
    setting.write_text(re.sub(r"(?m)^PROJECT_URL = .*", f"PROJECT_URL = {url!r}", setting.read_text()))
    (clone / project / "README.md").write_text(readme)
    hatch = ("-m", "hatchling", "build", f"--directory={folder}")
    python(*hatch, "--target=sdist", cwd=clone / project)
    subprocess.run(["tar", "xzf", *folder.glob("*.tar.gz")], cwd=folder, check=True, timeout=60)
    python(*hatch, "--target=wheel", cwd=next(folder.glob("*/PKG-INFO")).parent)
    site = folder / "site"
    shutil.unpack_archive(next(folder.glob("*.whl")), site, "zip")
    return site, Distribution.at(next(site.glob("*.dist-info"))).metadata


def test_the_controllers_readme_and_messages_link_to_the_url(tmp_path):
    site, metadata = build(tmp_path, ".", URL, NOT_RELATIVE + "[`c`](docs/hpa.md#keda) ![d](docs/page.png)")
    links = f"[`c`]({URL}/blob/HEAD/docs/hpa.md#keda) ![d]({URL}/raw/HEAD/docs/page.png)"
    assert metadata["Description"].strip() == NOT_RELATIVE + links
    assert f"Source, {URL}" in metadata.get_all("Project-URL")
    code = "from trimtab_controller.model.reason import Code; print(Code.WillReset(by='helm', fields='minReplicas'))"
    assert f"reset minReplicas ({URL}/blob/HEAD/docs/gitops.md)" in python("-c", code, cwd=site)


def test_the_clients_links_start_from_its_own_folder(tmp_path):
    _, metadata = build(tmp_path, "trimtab", f"{URL}/", "[c](../docs/client.md)")
    assert metadata["Description"].strip() == f"[c]({URL}/blob/HEAD/docs/client.md)"


@pytest.mark.parametrize("project", [".", "trimtab"])
def test_without_a_url_a_package_builds_with_its_readme_and_licence(tmp_path, project):
    site, metadata = build(tmp_path, project, "", "[c](docs/client.md)")
    assert metadata["Description"].strip() == "[c](docs/client.md)"
    assert metadata.get_all("Project-URL") is None
    assert next(site.glob("*.dist-info/licenses/LICENSE")).read_text() == (ROOT / "LICENSE").read_text()
    assert [*site.rglob("_build_hook.py"), *site.rglob("PKG-INFO")] == []


def test_no_message_cites_the_manual_without_the_setting():
    citation = re.compile(r"\bdocs/[\w-]+\.md")
    sources = [path.read_text() for name in PACKAGES for path in (ROOT / name).rglob("*.py")]
    nodes = [node for source in filter(citation.search, sources) for node in ast.walk(ast.parse(source))]
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    texts = [str(node.value) for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]
    assert list(filter(citation.search, texts)) == []
