"""Documentation that repeats facts from the code must match the code."""

import re
from dataclasses import fields
from pathlib import Path

import pytest

from hack.reference.pages import GENERATORS, render
from trimtab_common.policy.base import Section
from trimtab_common.policy.files import PolicyFile
from trimtab_common.policy.load import load_files
from trimtab_common.policy.standalone import is_only_for_serve
from trimtab_common.settings import Settings, env_var_name, flag_name

ROOT = Path(__file__).parents[2]


def test_each_variable_is_named_after_its_flag_as_the_page_says():
    for setting in fields(Settings):
        flag = flag_name(setting.name).removeprefix("--")
        assert env_var_name(setting.name) == f"TRIMTAB_{flag.upper().replace('-', '_')}"


@pytest.mark.parametrize("name", GENERATORS)
def test_a_generated_page_is_up_to_date(name):
    assert (ROOT / "docs" / name).read_text() == render(name), "run `make reference`"


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("commands.md", "`trimtab validate PATH...`: check policy files"),
        ("commands.md", "| `--slots N` | the requests that each server runs at once"),
        ("commands.md", "| `--redis-url URL` |"),
        ("metrics.md", "| `trimtab_ticks_total` | counter by `result` |"),
        ("metrics.md", "| `trimtab_gateway_server_health` | gauge by `policy`, `server`, `health` |"),
        ("policy-reference.md", "| `interval` | duration | `15s` |"),
        ("policy-reference.md", "| `schedules` | [list](#specscalingschedules) |"),
        ("policy-reference.md", "### GpuPool spec\n"),
        ("python-api.md", "#### RequestQueue.enqueue\n"),
        ("python-api.md", "    lease_seconds: float = 10.0,\n"),
    ],
)
def test_a_reference_states_names_types_and_defaults(name, expected):
    assert expected in (ROOT / "docs" / name).read_text()


@pytest.mark.parametrize(("kind", "package"), [("policy", "trimtab_common"), ("profile", "trimtab_gateway")])
def test_a_reference_describes_every_field(kind, package):
    page = (ROOT / "docs" / f"{kind}-reference.md").read_text()
    models = [model for model in Section.__subclasses__() if model.__module__.startswith(package)]
    names = {field.alias or name for model in models for name, field in model.model_fields.items()}
    assert "apiVersion" in names
    assert names <= set(re.findall(r"^\| `(\w+)` \|.*[^ ] \|$", page, re.MULTILINE))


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
    loaded = load_files([PolicyFile("page.yaml", text.encode())], is_standalone=is_only_for_serve)
    assert loaded.faults == ()
    assert len(loaded.policies) == text.count("kind: LoadPolicy")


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
