"""Which requests a service's profiles allow to be combined."""

from contextlib import nullcontext

import pytest

from trimtab_common.errors import ConfigError
from trimtab_gateway.combining.part import Uncombinable, read_part
from trimtab_gateway.pool.routes import ServiceRoutes
from trimtab_gateway.profiles.catalog import shipped_profiles
from trimtab_gateway.profiles.files import load_profiles
from trimtab_gateway.request.headers import Request

MLFLOW = ["instances", "inputs", "dataframe_records", "dataframe_split.data"]


@pytest.fixture
def extend(tmp_path):
    def extend(text, name="http"):
        (tmp_path / "mine.yaml").write_text(f"apiVersion: trimtab/v1\nkind: ServerProfile\nname: {name}\n{text}")
        return load_profiles(tmp_path)

    return extend


def inputs_of(path, names=("http",), catalog=None, method="POST"):
    catalog = catalog or shipped_profiles()
    routes = ServiceRoutes(catalog)
    profiles = [catalog[name] for name in names]
    routes.set_profiles(profiles, is_llm=any(profile.is_llm for profile in profiles))
    request = Request({":method": method, ":path": path}, has_body=True)
    return [".".join(rule.input_keys) for rule in routes.combine_rules(request)]


@pytest.mark.parametrize(
    ("names", "path", "inputs"),
    [
        ([], "/v1/embeddings", ["input"]),
        (["http"], "/invocations", MLFLOW),
        (["ray-serve"], "/invocations", MLFLOW),
        (["http"], "/v1/models/m:predict", ["instances"]),
        (["kserve"], "/v1/models/m:predict", ["instances"]),
        (["kserve"], "/v1/models/m:explain", []),
        (["openai"], "/v1/embeddings", ["input"]),
        (["ollama"], "/api/embed", ["input"]),
        (["ollama"], "/api/chat", []),
        (["vllm"], "/v1/embeddings", []),
        (["llama-cpp-router"], "/v1/embeddings", []),
        (["ollama", "llama-cpp"], "/v1/embeddings", []),
    ],
    ids=str,
)
def test_the_shipped_rules_apply_on_any_server_that_does_not_batch(names, path, inputs):
    assert inputs_of(path, names) == inputs


def test_only_a_post_is_combined():
    assert inputs_of("/invocations", method="PUT") == []


@pytest.mark.parametrize(
    ("fields", "inputs"),
    [
        ("class: inference", MLFLOW),
        ("class: inference, repeatable: false", []),
        ("class: inference, issues: id", []),
        ("class: inference, issuesFiles: true", []),
        ("class: inference, startsTask: true", []),
        ("class: inference, outcome: {field: error}", []),
        ("class: command", []),
    ],
    ids=str,
)
def test_only_a_plain_prediction_that_may_run_twice_is_combined(extend, fields, inputs):
    assert inputs_of("/invocations", catalog=extend(f"routes: [{{match: /invocations, {fields}}}]")) == inputs


@pytest.mark.parametrize("name", ["http", "kserve"])
def test_a_profiles_own_rules_come_first(extend, name):
    catalog = extend("combine: [{match: POST /invocations, input: a.b, output: c}]", name)
    assert inputs_of("/invocations", [name], catalog) == ["a.b", *MLFLOW]


def test_a_profile_can_say_that_its_server_batches(extend):
    assert inputs_of("/invocations", ["kserve"], extend("batches: true", "kserve")) == []


@pytest.mark.parametrize(
    ("rule", "cause"),
    [
        ("match: GET /a, input: a, output: b", "only POST"),
        ("match: /a, input: a., output: b", "input"),
        ("match: /a, output: b", "input"),
        ("match: /a, input: a, output: b, shared: b", "holds the outputs"),
        ("match: /a, input: a, output: b, usage: b", "holds the outputs"),
    ],
)
def test_an_invalid_rule_is_refused(extend, rule, cause):
    with pytest.raises(ConfigError, match=cause):
        extend(f"combine: [{{{rule}}}]")


@pytest.mark.parametrize(
    ("body", "is_combined"),
    [
        (b'{"instances": [1]}', True),
        (b'{"instances": [1], "parameters": {"sequence_id": 7}}', False),
        (b'{"instances": [{"sequence_id": 7}]}', False),
    ],
)
def test_a_request_with_its_routes_state_field_goes_alone(body, is_combined):
    routes = ServiceRoutes(shipped_profiles())
    routes.set_profiles([shipped_profiles()["kserve"]], is_llm=False)
    request = Request({":method": "POST", ":path": "/v1/models/m:predict"}, has_body=True)
    with nullcontext() if is_combined else pytest.raises(Uncombinable, match="stateField"):
        assert read_part(request, routes.combine_rules(request), b"", body).inputs


def test_a_rule_without_an_output_is_for_a_bare_list_and_unless_keeps_a_request_alone(extend):
    (rule, *_) = extend("combine: [{match: /a, input: a, unless: b}]").http.combine_rules
    request = Request({":method": "POST", ":path": "/a"}, has_body=True)
    assert read_part(request, [rule], b"", b'{"a": [1]}').kind.rule.output_key == ""
    with pytest.raises(Uncombinable, match="unless"):
        read_part(request, [rule], b"", b'{"a": [1], "b": 2}')
