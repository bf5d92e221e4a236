"""How the gateway learns its services and their models, and finds the model in a body."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.gateway_pools import MODEL, Pools

from trimtab_controller.cli import main
from trimtab_gateway.pool.model_client import ModelClient
from trimtab_gateway.pool.models import ModelCatalog, parse_cards
from trimtab_gateway.request.document import ModelScanner, read_body
from trimtab_gateway.request.headers import Request
from trimtab_gateway.services.policy_index import MAX_POLICIES, UNLISTED_SECONDS, PolicyIndex

UNASKED = "unasked"
JSON = st.recursive(
    st.none() | st.integers() | st.text(), lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner)
)


@pytest.mark.parametrize(
    ("lists", "model", "allowed"),
    [
        pytest.param([["m"], ["m", "a"]], "m", "01", id="a base model"),
        pytest.param([["m"], ["m", "a"]], "a", "1", id="an adapter"),
        pytest.param([["m"], ["m"]], "alias", "01", id="a name that no server lists"),
        pytest.param([["m"], None], "m", "01", id="a server without a list has what all have"),
        pytest.param([["m"], ["m", "a"], None], "a", "1", id="but not an adapter"),
        pytest.param([["m", "a"], UNASKED], "a", "0", id="a new server waits for its list"),
    ],
)
def test_which_servers_may_get_a_model(lists, model, allowed):
    catalog = ModelCatalog()
    endpoints = [str(number) for number in range(len(lists))]
    catalog.set_endpoints(endpoints, None)
    for endpoint, names in zip(endpoints, lists, strict=True):
        if names != UNASKED:
            catalog.record(endpoint, names and parse_cards([{"id": name} for name in names]))
    assert set(endpoints) - catalog.endpoints_without(model) == set(allowed)


def test_models_outlast_a_failed_call_and_scale_to_zero():
    catalog = ModelCatalog()
    catalog.set_endpoints(["a"], None)
    catalog.record("a", parse_cards([{"id": "m", "root": "/private/path"}]))
    catalog.record("a", None)
    catalog.set_endpoints([], None)
    assert catalog.cards() == {"m": {"id": "m"}}


@pytest.mark.slow
@given(JSON | st.lists(st.dictionaries(st.sampled_from(["id", "parent", "max_model_len"]), JSON)))
def test_any_list_of_models_gives_only_printable_names(entries):
    cards = parse_cards(entries)
    assert all(name and name.isprintable() and card["id"] == name for name, card in cards.items())
    json.dumps(cards, ensure_ascii=False).encode()


@given(st.text(), st.integers(1, 50), st.booleans(), st.sampled_from(["org/m", "org\\/m"]))
def test_a_scan_finds_the_model_however_the_body_is_split(text, chunk_bytes, is_first, spelling):
    prompt = json.dumps(f'{text} "model": "quoted"')
    fields = [f'"model" : "{spelling}"', f'"prompt": {prompt}']
    body = ("{" + ",".join(fields if is_first else reversed(fields)) + "}").encode()
    scanner = ModelScanner()
    for start in range(0, len(body), chunk_bytes):
        scanner.scan(body[start : start + chunk_bytes])
    assert scanner.candidates == ["org/m"]


@pytest.mark.slow
@given(st.binary() | st.dictionaries(st.sampled_from(["model", "stream"]), JSON).map(json.dumps).map(str.encode))
def test_any_body_gives_a_text_as_the_model(body):
    request = Request({}, has_body=True)
    read_body(request, body, ModelScanner())
    assert isinstance(request.model, str)


@pytest.mark.parametrize(
    ("later", "at_once", "finally_"),
    [
        pytest.param({"a": 1e5, "b": None}, "a", "a", id="marked as removed"),
        pytest.param({"a": None, "b": None}, "", "", id="all are removed"),
        pytest.param({"a": 1e5}, "ab", "a", id="missing from a maintained list"),
        pytest.param({"a": 1e5, "b": -1}, "ab", "a", id="expired in a maintained list"),
        pytest.param({}, "ab", "ab", id="Redis has lost its data"),
        pytest.param({"a": -1, "b": -1}, "ab", "ab", id="the controller is down"),
        pytest.param({"a": 1e5, "b": 1e5, "c": 1e5, "x}:y": 1e5}, "abc", "abc", id="a new and an invalid name"),
    ],
)
def test_a_policy_is_dropped_only_on_evidence_that_it_was_removed(clock, later, at_once, finally_):
    index = PolicyIndex("ns", None, lambda: None, clock)
    index.update({"a": clock.time() + 60, "b": clock.time() + 60})
    scores = {name: -clock.time() if left is None else clock.time() + left for name, left in later.items()}
    index.update(scores)
    assert index.policies == {f"ns/{name}" for name in at_once}
    clock.advance(UNLISTED_SECONDS)
    index.update(scores)
    assert index.policies == {f"ns/{name}" for name in finally_}


@pytest.mark.parametrize(("count", "warnings"), [(MAX_POLICIES - 1, 0), (MAX_POLICIES, 1)], ids=["below", "at"])
def test_reaching_the_limit_of_policies_is_logged_once(clock, caplog, count, warnings):
    index = PolicyIndex("ns", None, lambda: None, clock)
    for _ in range(2):
        index.update({f"p{number}": clock.time() + 60 for number in range(count)})
    assert caplog.text.count(f"only {MAX_POLICIES} policies") == warnings


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ([], "name a policy"),
        (["models/a", "b"], "'b'; it must be 'namespace/name'"),
        (["models/a,b"], "'b'; it must be 'namespace/name'"),
        (["-n", "models/a"], "expected lower-case letters"),
        (["-n", "models", "--fallback=http://10.0.0.1"], "--fallback needs exactly one POLICY"),
    ],
)
def test_invalid_gateway_arguments_name_their_cause(capsys, arguments, message):
    assert main(["gateway", *arguments]) == 2
    assert message in capsys.readouterr().err


def test_an_unchanged_list_of_models_is_not_indexed_again(clock, monkeypatch):
    pools = Pools(clock)
    service = pools.add("llm", [1, 2])
    first, _ = service.pool.members.by_endpoint
    assert pools.directory.by_model(MODEL) == [service]
    with monkeypatch.context() as patch:
        patch.delattr(ModelCatalog, "names_by_endpoint")
        pools.publish(service, [1, 2])
        pools.directory.refresh()
    service.pool.models.record(first, parse_cards([{"id": "adapter"}]))
    service.on_change()
    assert pools.directory.by_model("adapter") == [service]
    assert service.pool.models.endpoints_without(MODEL) == {first}


def test_replies_that_differ_only_in_generated_fields_are_parsed_once():
    def reply(name, number):
        entry = {"id": name, "created": number, "permission": [{"id": f"modelperm-{number:x}"}]}
        return json.dumps({"data": [entry]}).encode()

    client = ModelClient()
    cards = client._parse(reply("m", 1))
    assert client._parse(reply("m", 2)) is cards
    assert list(client._parse(reply("other", 1))) == ["other"]
