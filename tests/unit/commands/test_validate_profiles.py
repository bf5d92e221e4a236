"""`trimtab validate` on server profiles, and the manual's examples of them."""

import json
from pathlib import Path

import pytest
from support.pages import ROOT, commands

from hack.reference.profiles import profile_schema_text
from lab.manual import BLOCK
from trimtab_controller.cli import main
from trimtab_gateway.profiles.files import load_profiles

EXAMPLE, OUTCOMES, COMBINING, EXTENSION = (
    text for _, text in BLOCK.findall((ROOT / "docs/profiles.md").read_text()) if "kind:" in text
)
POLICY = ROOT / "policies/vllm.yaml"


@pytest.fixture(autouse=True)
def examples(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("renderer.yaml").write_text(EXAMPLE)
    Path("vllm.yaml").write_text(EXTENSION)


@pytest.mark.parametrize(
    ("arguments", "summary"),
    [
        pytest.param(commands("docs/profiles.md")[0].split()[1:], "1 profile", id="the manual's command"),
        pytest.param(["validate", "."], "2 profiles", id="a folder"),
        pytest.param(["validate", str(POLICY), "vllm.yaml"], "1 policy, 1 profile", id="beside a policy"),
    ],
)
def test_valid_profiles_are_counted(capsys, arguments, summary):
    assert main(arguments) == 0
    assert capsys.readouterr().out.splitlines()[-1] == f"{summary}, no errors"


@pytest.mark.parametrize(
    ("old", "new", "line", "field", "cause"),
    [
        pytest.param("POST", "PSOT", 5, "routes[0].match[0]", "unknown method 'PSOT'", id="a pattern"),
        pytest.param("name: vllm", "name: vlm", 3, "name", "needs `recognise`", id="an unknown name"),
        pytest.param("ServerProfile", "ServerProfiles", 2, "kind", "ServerProfile", id="a misspelt kind"),
        pytest.param("name: vllm", "name: a: b", 3, "", "YAML", id="broken YAML"),
    ],
)
def test_a_fault_has_its_file_line_field_and_cause(capsys, old, new, line, field, cause):
    Path("vllm.yaml").write_text(EXTENSION.replace(old, new))
    assert main(["validate", "vllm.yaml", "-o", "json"]) == 2
    (fault,) = json.loads(capsys.readouterr().out)["faults"]
    assert (fault["file"], fault["line"], fault["field"]) == ("vllm.yaml", line, field)
    assert cause in fault["message"]


def test_a_profile_in_a_folder_of_policies_is_the_fault(capsys):
    Path("vllm.yaml").write_text(POLICY.read_text())
    assert main(["validate", ".", "-o", "json"]) == 2
    assert {fault["file"] for fault in json.loads(capsys.readouterr().out)["faults"]} == {"renderer.yaml"}


def test_the_manuals_example_is_short_and_recognises_its_server():
    assert len(EXAMPLE.splitlines()) < 40
    assert load_profiles(Path()).recognise_page("/openapi.json", b'{"info":{"title":"Renderer"}}').name == "renderer"


@pytest.mark.parametrize(
    ("name", "route", "expected"),
    [
        ("renderer", "POST /renders", "inference"),
        ("renderer", "GET /renders/17/image", "cheap"),
        ("renderer", "GET /renders", "listing"),
        ("renderer", "POST /admin/reload", "command"),
        ("vllm", "POST /v1/guard", "inference"),
        ("vllm", "POST /sleep", "command"),
    ],
)
def test_the_manuals_examples_give_routes_their_classes(name, route, expected):
    found = load_profiles(Path())[name].own_routes.find(*route.split()).route
    assert (found.is_listed, found.route_class) == (True, expected)


def test_the_stored_json_schema_is_current():
    assert (ROOT / "docs/profile.schema.json").read_text() == profile_schema_text(), "run `make reference`"


def test_the_json_schema_takes_one_route_in_place_of_a_list():
    match = json.loads(profile_schema_text())["$defs"]["RouteGroup"]["properties"]["match"]
    assert [option["type"] for option in match["anyOf"]] == ["array", "string"]


@pytest.mark.parametrize("text", [OUTCOMES, COMBINING], ids=["outcomes", "combining"])
def test_the_manuals_other_profiles_are_valid(text):
    Path("other.yaml").write_text(text)
    assert main(["validate", "other.yaml"]) == 0
