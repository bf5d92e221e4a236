"""Named services in `trimtab serve`: their syntax, their policies, and the comparison of their servers."""

import asyncio
import json
from types import SimpleNamespace

import pytest
from support.serve_flags import ENGINE, PLAIN, fleet_for

from trimtab_common.errors import ConfigError
from trimtab_common.policy.load import load_paths
from trimtab_controller.cli import main
from trimtab_gateway.pool.apps import GRPC_APP, describe_mixture, parse_app
from trimtab_gateway.pool.client import Connection, NoAnswer, NotHttp
from trimtab_gateway.pool.identify import Identity, Recogniser
from trimtab_gateway.pool.model_client import ModelClient, ModelListError, NoModelList
from trimtab_gateway.pool.upstream import Upstream
from trimtab_gateway.profiles.catalog import Profiles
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
    return fleet_for(*flags, f"--policy={folder}")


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
    rules = [settings.settings_of([name])[PLAIN].admission for name in "ab"]
    assert [(each.slots, each.response_seconds) for each in rules] == slots_and_latencies
    assert [entry.name for entry in settings.entries] == ["a", "b"]


def test_a_token_target_without_signals_applies_only_to_llm_servers(tmp_path):
    settings = settings_for(tmp_path, {"team": "slo: {ttft: 3s}, admission: {maxWait: 9s}"}, A)
    assert (
        settings.common[ENGINE].admission.first_token_seconds,
        settings.common[ENGINE].admission.max_wait_seconds,
    ) == (3, 9)
    assert (settings.common[PLAIN].llm, settings.common[PLAIN].admission) == (False, None)


def test_the_models_of_a_common_policy_do_not_select_a_named_service(tmp_path):
    settings = settings_for(tmp_path, {"team": "routing: {models: [m]}"}, "1 a=2")
    assert [settings.settings_of(names)[PLAIN].models for names in ([], ["a"])] == [("m",), None]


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
    class Client(ModelClient):
        async def fetch(self, _upstream):
            raise NoModelList from cause

        async def _get(self, _upstream, path):
            if page is None:
                raise ModelListError
            return (200, page) if path == "/openapi.json" else (404, b"")

    assert asyncio.run(Recogniser(Client(), {}).inspect(Upstream("127.0.0.1:1"), Identity())).app == app


@pytest.fixture
def inspect_pages(monkeypatch):
    """Inspect a server whose pages are a body, a status with a body, or None for a timeout."""

    def inspect(pages, other_status=404, last=None, profiles=()):
        async def request(_self, _method, path, **_options):
            page = pages.get(path, (other_status, b"error"))
            if page is None:
                raise NoAnswer("no answer")
            status, body = page if isinstance(page, tuple) else (200, page)
            return SimpleNamespace(status=status, body=body)

        monkeypatch.setattr(Connection, "request", request)
        client = ModelClient()
        if profiles:
            client.profiles = Profiles(profiles)
        return asyncio.run(Recogniser(client, {}).inspect(Upstream("127.0.0.1:1"), last or Identity()))

    return inspect


@pytest.mark.parametrize("path", ["/models", "/embed/v2/models"])
@pytest.mark.parametrize(
    ("page", "difference"),
    [
        pytest.param(b'{"data": [{"id": "e5"}]}', f"only one of {A} and {B} has the model 'bge'", id="another model"),
        pytest.param(b'{"data": [{"id": "bge"}, {"id": "e5"}]}', "has the model 'e5'", id="one more"),
        pytest.param(b'{"data": [{"id": "bge", "created": 2}]}', "", id="replica"),
        pytest.param(b'["e5"]', "", id="another format"),
        pytest.param((401, b""), "--models-key-file", id="needs a key"),
        pytest.param(None, f"cannot tell whether {B} has the same models", id="too busy"),
    ],
)
def test_servers_of_one_app_differ_by_the_models_that_they_list(inspect_pages, path, page, difference):
    document = openapi(routes=("/embeddings", "/{a}/models", path))
    lists = {A: b'{"data": [{"id": "bge"}]}', B: page}
    apps = {endpoint: inspect_pages({"/openapi.json": document, path: each}).app for endpoint, each in lists.items()}
    warning = describe_mixture(apps)
    assert difference in warning
    assert bool(warning) is bool(difference)


RAY_ROUTES = b'{"/":"default"}'


@pytest.mark.parametrize(
    ("routes", "other_status", "last", "description"),
    [
        pytest.param(RAY_ROUTES, 404, None, "Ray Serve", id="with FastAPI"),
        pytest.param(RAY_ROUTES, 500, None, "Ray Serve", id="the model gets every path"),
        pytest.param((503, b"Route table is not populated yet."), 404, None, "Ray Serve", id="starting"),
        pytest.param(b"{}", 200, None, "HTTP server", id="another app that answers every path"),
        pytest.param((500, RAY_ROUTES), 500, None, "not identified yet", id="a broken server"),
        pytest.param(None, 500, None, "not identified yet", id="too busy"),
        pytest.param(RAY_ROUTES, 503, None, "not identified yet", id="an LLM that is loading"),
        pytest.param(RAY_ROUTES, 500, Identity("vllm", ("m",)), "not identified yet", id="an LLM that fails once"),
        pytest.param(RAY_ROUTES, 500, Identity(error="status 500"), "not identified yet", id="searched only once"),
    ],
)
def test_ray_serve_is_recognised_by_its_route_table(inspect_pages, routes, other_status, last, description):
    assert inspect_pages({"/-/routes": routes}, other_status, last).describe() == description


@pytest.mark.parametrize("status", [200, 503])
def test_an_error_does_not_prove_that_a_server_has_a_page(inspect_pages, status):
    mine = {"name": "mine", "recognise": {"pages": [{"path": "/about"}]}}
    identity = inspect_pages({"/about": (status, b"text")}, profiles=[mine])
    assert (identity.profile is not None) is (status == 200)


def test_routes_added_to_the_http_profile_apply_to_ray_serve():
    profiles = Profiles([{"name": "http", "routes": [{"class": "command", "match": ["/reload"]}]}])
    table = profiles.routes_for(frozenset({profiles["ray-serve"]}))
    assert table.find("POST", "/reload").route.needs_admin
