"""Documentation that repeats facts from the code must match the code."""

import re
from dataclasses import fields
from pathlib import Path

import pytest

from trimtab_common.policy.files import PolicyFile
from trimtab_common.policy.load import load_strict
from trimtab_common.settings import Settings, env_var_name, flag_name
from trimtab_controller.report.metrics import Metrics

ROOT = Path(__file__).parents[2]


def settings_table():
    rows = ["| flag | default | meaning |", "|---|---|---|"]
    for f in fields(Settings):
        default = f"`{f.default}`" if f.default != "" else ""
        rows.append(f"| `{flag_name(f.name)}` | {default} | {f.metadata['doc']} |")
    return "\n".join(rows)


def test_settings_table_matches_the_settings():
    page = (ROOT / "docs" / "operate.md").read_text()
    table = page.partition("tests/unit/test_docs.py -->\n")[2].partition("\n<!-- end -->")[0]
    assert table == settings_table()


def test_each_variable_is_named_after_its_flag_as_the_page_says():
    for setting in fields(Settings):
        flag = flag_name(setting.name).removeprefix("--")
        assert env_var_name(setting.name) == f"TRIMTAB_{flag.upper().replace('-', '_')}"


def test_every_metric_is_documented():
    page = (ROOT / "docs" / "operate.md").read_text()
    names = {family.name for family in Metrics().registry.collect()}
    assert len(names) > 10
    missing = [name for name in names if f"`{name}" not in page]
    assert not missing


CHINESE = pytest.mark.parametrize(
    "chinese", [*ROOT.glob("*.zh.md"), *ROOT.glob("docs/*.zh.md")], ids=lambda page: page.name
)


QUICK_STARTS = {
    "quickstart-vllm.zh.md": ("install.md", "# Install on Kubernetes\n", "\n## Install with Helm\n"),
    "quickstart-fastapi.zh.md": ("serve.md", "## Add the controller\n", "\n## "),
}
"""A quick start in Chinese -> the page of which it translates a part, and where that part begins and ends."""


def twins(chinese):
    """The text in English, and the one in Chinese."""
    if chinese.name not in QUICK_STARTS:
        return [page.read_text() for page in (chinese.with_name(chinese.name.replace(".zh", "")), chinese)]
    name, start, end = QUICK_STARTS[chinese.name]
    english = chinese.with_name(name).read_text()
    return [english[english.index(start) :].partition(end)[0], chinese.read_text()]


def linked_pages(text):
    """Return the pages that a text links to, with each translation counted as the page that it translates."""
    for chinese, (english, _, _) in QUICK_STARTS.items():
        text = text.replace(chinese, english)
    return set(re.findall(r"\]\(([^):#]+)", text.replace(".zh.md", ".md")))


@CHINESE
def test_a_page_in_chinese_has_the_same_numbers_in_each_section(chinese):
    sections = [re.split("^#+ ", page, flags=re.MULTILINE) for page in twins(chinese)]
    numbers = [[sorted(re.findall(r"\d[\d.,]*(?<![.,])", text)) for text in page] for page in sections]
    assert numbers[0] == numbers[1]


@CHINESE
def test_a_page_in_chinese_has_the_same_commands_and_links(chinese):
    pages = twins(chinese)
    blocks = [re.findall(r"```.*?```", page, re.DOTALL) for page in pages]
    assert blocks[0] == blocks[1]
    assert linked_pages(pages[0]) == linked_pages(pages[1])


POLICIES = [
    pytest.param(text, id=page.name)
    for page in [*ROOT.glob("*.md"), *ROOT.glob("docs/*.md")]
    for text in re.findall(r"```yaml\n(.*?)```", page.read_text(), re.DOTALL)
    if "kind: LoadPolicy" in text
]


@pytest.mark.parametrize("text", POLICIES)
def test_the_policies_on_the_pages_are_valid(text):
    assert len(load_strict([PolicyFile("page.yaml", text.encode())])) == text.count("kind: LoadPolicy")


@pytest.mark.parametrize("page", [*ROOT.glob("*.md"), *ROOT.glob("docs/*.md")], ids=lambda page: page.name)
def test_every_link_between_pages_resolves(page):
    targets = re.findall(r"\]\(([^)#: ]+)(?:#[^)]*)?\)", page.read_text())
    assert [target for target in targets if not (page.parent / target).exists()] == []


def test_files_referenced_by_the_developer_docs_exist():
    named = re.findall(
        r"`((?:common|controller|gateway|tests|manifests|policies|trimtab|lab)/[\w./-]+)`",
        (ROOT / "CONTRIBUTING.md").read_text(),
    )
    assert len(named) > 20
    assert [name for name in named if not (ROOT / name).exists()] == []
