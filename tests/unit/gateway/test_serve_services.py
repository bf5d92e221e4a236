"""Named services in `trimtab serve`: their syntax, their policies, and the comparison of their servers."""

import argparse
import asyncio
import json

import pytest

from trimtab_common.errors import ConfigError
from trimtab_common.policy.load import load_paths
from trimtab_controller.cli import main
from trimtab_gateway.commands.serve.arguments import add_serve_arguments
from trimtab_gateway.commands.serve.balancer import check_balancer
from trimtab_gateway.commands.serve.policy import Listing, service_settings
from trimtab_gateway.pool.client import NotHttp
from trimtab_gateway.pool.model_client import ModelClient, ModelListError, NoModelList
from trimtab_gateway.pool.upstream import Upstream
from trimtab_gateway.profiles.catalog import shipped_profiles
from trimtab_gateway.standalone.apps import GRPC_APP, describe_mixture, parse_app
from trimtab_gateway.standalone.inspection import Identity, Inspector
from trimtab_gateway.standalone.names import split_entries
from trimtab_gateway.standalone.url_file import UrlFile

A, B = "http://127.0.0.1:1", "http://127.0.0.1:2"


@pytest.mark.parametrize(
    ("text", "entries"),
    [
        pytest.param(f"a={A},{B}", [("a", A), ("a", B)], id="list"),
        pytest.param(f'a = "{A}", 2', [("a", A), ("a", B)], id="spaces and quotes"),
        pytest.param("a=1 b=2", [("a", A), ("b", B)], id="two names"),
        pytest.param("a=1\n2", [("a", A), (None, B)], id="next line"),
        pytest.param(f"Org/m_1.5:8b={A}", [("Org/m_1.5:8b", A)], id="model name"),
        pytest.param(f"{A}/t=a:b", [(None, f"{A}/t=a:b")], id="equals sign in a path"),
        pytest.param("gpu/t=a", [(None, "http://gpu:80/t=a")], id="the same without a port"),
    ],
)
def test_a_name_applies_to_the_urls_after_it_on_its_line(tmp_path, text, entries):
    (tmp_path / "urls").write_text(text)
    listed = UrlFile(tmp_path / "urls", "").current
    assert (list(listed.entries), listed.problem) == (entries, "")


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        pytest.param(["a="], "'a=': expected NAME=URL", id="no url"),
        pytest.param([f"={A}"], "expected NAME=URL", id="no name"),
        pytest.param([f"图={A}"], "ASCII", id="other script"),
        pytest.param(["a=http://me:secret@localhost"], "'a=http://localhost': a URL cannot", id="password"),
        pytest.param(["a=1,2", "b=2"], f"{B} belongs to a, and cannot also be in b", id="overlap"),
        pytest.param(["a=1,", "2", "b=2"], f"{B} belongs to a", id="overlap after a space"),
    ],
)
def test_an_invalid_named_service_is_refused_with_its_cause(arguments, cause, capfd):
    assert main(["serve", *arguments, "--envoy=/missing"]) == 2
    assert cause in capfd.readouterr().err


def write_policies(folder, specs):
    for name, spec in specs.items():
        text = f"apiVersion: trimtab/v1\nkind: LoadPolicy\nmetadata: {{name: {name}}}\nspec: {{{spec}}}\n"
        (folder / f"{name}.yaml").write_text(text)


def settings_for(folder, specs, *flags):
    write_policies(folder, specs)
    parser = argparse.ArgumentParser()
    add_serve_arguments(parser)
    arguments = parser.parse_args([*flags, f"--policy={folder}"])
    settings = service_settings(arguments, Listing(tuple(split_entries(" ".join(arguments.urls)))))
    check_balancer(arguments, settings)
    return settings


SLO = "slo: {latency: 5s}"
SLOTS = "concurrency: {perInstance: 2}"


@pytest.mark.parametrize(
    ("specs", "flags", "slots_and_latencies"),
    [
        pytest.param({"a": f"urls: 1, {SLOTS}, {SLO}", "b": f"urls: [2], {SLOTS}"}, [], [(2, 5), (2, None)], id="own"),
        pytest.param(
            {"a": SLO, "b": SLOTS}, ["a=1 b=2", "--slots=1", "--slo=latency=9s"], [(1, 5), (2, 9)], id="flags"
        ),
        pytest.param({"a": SLO}, ["a=1 b=2", "--slots=1"], [(1, 5), (1, None)], id="one named policy"),
        pytest.param({"team": SLO}, ["a=1 b=2"], [(None, 5), (None, 5)], id="common policy"),
    ],
)
def test_each_service_gets_the_slots_and_slo_of_its_policy(tmp_path, specs, flags, slots_and_latencies):
    settings = settings_for(tmp_path, specs, *flags)
    rules = [settings.for_service([name]).other.admission for name in "ab"]
    assert [(each.slots, each.response_seconds) for each in rules] == slots_and_latencies
    assert [entry.name for entry in settings.entries] == ["a", "b"]


def test_a_token_target_without_signals_applies_only_to_llm_servers(tmp_path):
    settings = settings_for(tmp_path, {"team": "slo: {ttft: 3s}, admission: {maxWait: 9s}"}, A)
    assert (settings.llm.admission.first_token_seconds, settings.llm.admission.max_wait_seconds) == (3, 9)
    assert (settings.other.llm, settings.other.admission) == (False, None)


def test_the_models_of_a_common_policy_do_not_select_a_named_service(tmp_path):
    settings = settings_for(tmp_path, {"team": "routing: {models: [m]}"}, "1 a=2")
    assert [settings.for_service(names).other.models for names in ([], ["a"])] == [("m",), None]


@pytest.mark.parametrize(
    ("specs", "flags", "cause"),
    [
        pytest.param({"a": "urls: 1", "b": SLO}, [], "policy b has no servers", id="no servers"),
        pytest.param({"a": "urls: 1", "b": "urls: 1"}, [], "a and b have the same servers", id="same servers"),
        pytest.param({"a.b": "urls: 1", "a-b": "urls: 2"}, [], "also for a-b", id="same name"),
        pytest.param({"a": "urls: ['ftp://gpu']"}, [], r"a.yaml:4.*urls.*ftp:// is not", id="invalid url"),
        pytest.param({"a": "url: 1"}, [], "unknown field.*urls", id="misspelled"),
        pytest.param({"a": f"urls: 1, {SLO}"}, ["--balancer=envoy"], "^a: .*needs the picker", id="balancer"),
    ],
)
def test_policies_that_cannot_apply_are_refused(tmp_path, specs, flags, cause):
    with pytest.raises(ConfigError, match=cause):
        settings_for(tmp_path, specs, *flags)


@pytest.mark.parametrize(
    ("spec", "is_valid", "text"),
    [
        pytest.param("urls: 1", True, "1 only for `trimtab serve`, no errors", id="urls"),
        pytest.param(SLO, True, "the controller needs `instances` and `signals`", id="only an slo"),
        pytest.param("urls: 1, slo: {latency: soon}", False, "spec.slo.latency", id="invalid"),
        pytest.param("instances: {selector: {job: a}}", False, "spec.signals: required", id="signals forgotten"),
        pytest.param("scaling: {scaleTargetRef: {name: a}}", False, "spec.instances: required", id="scaling"),
    ],
)
def test_validate_accepts_policies_for_serve_but_the_controller_does_not(tmp_path, capsys, spec, is_valid, text):
    write_policies(tmp_path, {"a": spec})
    assert (main(["validate", str(tmp_path)]) == 0) is is_valid
    assert text in "".join(capsys.readouterr())
    assert not load_paths([tmp_path]).policies


def openapi(title="a", version="1", routes=("/x", "/y")):
    return json.dumps({"info": {"title": title, "version": version}, "paths": dict.fromkeys(routes)}).encode()


@pytest.mark.parametrize(
    ("page", "difference"),
    [
        pytest.param(openapi(version="2", routes=("/y", "/x")), "", id="upgrade"),
        pytest.param(openapi(title="b"), f"{B} is the HTTP app 'b'", id="title"),
        pytest.param(openapi(routes=("/x",)), "has the route '/y'", id="routes"),
        pytest.param(b"<html>", "without /openapi.json", id="no json"),
        pytest.param(b'{"info": 1, "paths": []}', "without /openapi.json", id="other json"),
    ],
)
def test_apps_differ_by_title_or_routes(page, difference):
    warning = describe_mixture({A: parse_app(openapi()), B: parse_app(page)})
    assert difference in warning
    assert bool(warning) is bool(difference)


@pytest.mark.parametrize(
    ("cause", "page", "app"),
    [(None, openapi(), parse_app(openapi())), (NotHttp(), b"", GRPC_APP), (None, None, None)],
    ids=["http", "grpc", "too busy"],
)
def test_an_inspection_finds_a_servers_app(cause, page, app):
    class Client:
        profiles = shipped_profiles()
        recognise = ModelClient.recognise

        async def fetch(self, _upstream):
            raise NoModelList from cause

        async def read_page(self, _upstream, path):
            if page is None:
                raise ModelListError
            return page if path == "/openapi.json" else b""

    assert asyncio.run(Inspector(Client(), {}).inspect(Upstream("127.0.0.1:1"), Identity())).app == app
