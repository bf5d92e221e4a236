"""Which requests share a combined call, and how its response is divided."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.combining import EMBEDDINGS, MLFLOW, call_of, part
from support.decide.tables import table
from support.hop_by_hop import HOP_BY_HOP

from trimtab_gateway.combining.call import CombinedCall, Limits
from trimtab_gateway.combining.headers import NOBODYS_ADDRESS, merge_equal, select_returned
from trimtab_gateway.combining.part import Uncombinable, build_body
from trimtab_gateway.combining.response import Indivisible, Outputs

LIMITS = Limits(inputs=32, padded_bytes=4096, padding_bytes=120)


def divide(response, *parts):
    return list(map(json.loads, Outputs(json.dumps(response).encode(), parts).divide()))


def answer(path, body):
    """Answer as the route's server does: each output is a function of its input alone."""
    if path == MLFLOW:
        (rows,) = body.values()
        return {"predictions": [{"of": row} for row in (rows["data"] if isinstance(rows, dict) else rows)]}
    texts = [body["input"]] if isinstance(body["input"], str) else body["input"]
    tokens = sum(map(len, texts))
    if path == "/api/embed":
        return {"model": "m", "embeddings": [[text] for text in texts], "prompt_eval_count": tokens}
    data = [{"index": index, "embedding": [text]} for index, text in enumerate(texts)]
    return {"object": "list", "data": data, "usage": {"total_tokens": tokens}}


TEXT = st.text(min_size=1, max_size=15)
TEXTS = st.lists(TEXT, min_size=1, max_size=4)
ROWS = st.lists(
    st.tuples(st.floats(allow_nan=False, allow_infinity=False), st.integers()).map(list), min_size=1, max_size=3
)
FORMS = {
    "OpenAI": (EMBEDDINGS, (TEXT | TEXTS).map(lambda value: {"model": "m", "input": value})),
    "Ollama": ("/api/embed", (TEXT | TEXTS).map(lambda value: {"input": value})),
    "instances": (MLFLOW, ROWS.map(lambda rows: {"instances": rows})),
    "inputs": (MLFLOW, TEXTS.map(lambda texts: {"inputs": texts})),
    "records": (MLFLOW, ROWS.map(lambda rows: {"dataframe_records": [{"x": x, "n": n} for x, n in rows]})),
    "split": (MLFLOW, ROWS.map(lambda rows: {"dataframe_split": {"columns": ["x", "n"], "data": rows}})),
}


@given(st.data())
def test_each_member_gets_its_own_outputs_and_the_usage_adds_up(data):
    path, form = FORMS[data.draw(st.sampled_from(list(FORMS)))]
    bodies = data.draw(st.lists(form, min_size=2, max_size=8))
    call = call_of(*(part(body, path) for body in bodies))
    response = answer(path, json.loads(build_body(call.parts)))
    if "data" in response:
        response["data"] = data.draw(st.permutations(response["data"]))
    shares = divide(response, *call.parts)
    alone = [answer(path, body) for body in bodies]

    def take_tokens(documents):
        return sum(
            each.pop("prompt_eval_count", 0) + each.pop("usage", {}).get("total_tokens", 0) for each in documents
        )

    assert take_tokens(shares) == take_tokens(alone)
    assert shares == alone


ROW = {"dataframe_records": [{"x": 1.5, "y": 2}]}


@table(
    ("first", "second", "is_combined"),
    {
        "equal": (({"input": "a"},), ({"input": ["b", "c"]},), True),
        "a parameter": (({"input": "a", "dimensions": 2},), ({"input": "b", "dimensions": 3},), False),
        "the query": (({"input": "a"}, f"{EMBEDDINGS}?v=1"), ({"input": "b"}, f"{EMBEDDINGS}?v=2"), False),
        "a much longer text": (({"input": "a" * 50},), ({"input": "b" * 200},), False),
        "two short texts": (({"input": "a"},), ({"input": "b" * 70},), True),
        "rows are not padded": (({"inputs": [[1] * 99]}, MLFLOW), ({"inputs": [[1000] * 99]}, MLFLOW), True),
        "a text in a row": (({"inputs": [["a" * 90]]}, MLFLOW), ({"inputs": [["b" * 300]]}, MLFLOW), False),
        "too much text": (({"input": ["a" * 300] * 7},), ({"input": ["b" * 300] * 7},), False),
        "too many inputs": (({"input": ["a"] * 20},), ({"input": ["b"] * 13},), False),
        "a column": ((ROW, MLFLOW), ({"dataframe_records": [{"x": 1.5}]}, MLFLOW), False),
        "a type": ((ROW, MLFLOW), ({"dataframe_records": [{"x": 1.5, "y": 2.5}]}, MLFLOW), False),
        "a nested shape": (({"instances": [[[1], [2]]]}, MLFLOW), ({"instances": [[[1], [2, 3]]]}, MLFLOW), False),
    },
)
def test_only_similar_bodies_are_combined(first, second, is_combined):
    assert CombinedCall(part(*first), LIMITS).add(part(*second)) is is_combined


@pytest.mark.parametrize(
    ("name", "may_differ"),
    [
        *(
            (name, False)
            for name in ("authorization", "x-trimtab-tenant", "x-trimtab-priority", "cookie", ":authority")
        ),
        *((name, False) for name in ("x-language", "accept", "origin", "idempotency-key", "x-forwarded-host")),
        *(
            (name, True)
            for name in ("accept-encoding", "x-request-id", "x-correlation-id", "traceparent", "x-b3-spanid")
        ),
        *(
            (name, True)
            for name in ("x-forwarded-for", "x-real-ip", "user-agent", "x-stainless-os", "x-trimtab-job-id")
        ),
        *((name, True) for name in ("cf-ray", "x-amz-cf-id", "x-azure-ref", "x-request-start")),
        ("elastic-apm-traceparent", True),
        ("x-trimtab-key-digest", False),
    ],
)
def test_only_headers_that_cannot_change_the_response_may_differ(name, may_differ):
    first, second = (part({"input": "a"}, headers={name: value}) for value in "12")
    assert CombinedCall(first, LIMITS).add(second) is may_differ


@pytest.mark.parametrize("name", [name.lower() for name in HOP_BY_HOP])
def test_a_hop_by_hop_header_may_differ_and_passes_in_neither_direction(name):
    first, second = (part({"input": "a"}, headers={name: value}) for value in "12")
    assert CombinedCall(first, LIMITS).add(second)
    assert merge_equal([[f"{name}:1"], [f"{name}:1"]]) == {}
    assert select_returned([(name, "1")]) == []


def test_the_server_gets_the_equal_headers_and_the_members_those_that_still_hold():
    equal = [":authority:a:80", "cookie:a=1", "cookie:b=2", "user-agent:x", "content-length:9", "x-trimtab-lease:1"]
    merged = merge_equal([[*equal, "x-request-id:1"], [*equal, "x-request-id:2"]])
    assert merged == {":authority": "a:80", "cookie": "a=1; b=2", "user-agent": "x"}
    returned = [("vary", "a"), ("vary", "b"), ("x-model-id", "7")]
    of_the_call = ["content-length", "etag", "set-cookie", "x-correlation-id", "x-session-id", "traceparent"]
    assert select_returned([*((name, "9") for name in of_the_call), *returned]) == returned


@table(
    ("body", "path"),
    {
        "tokens": ({"input": [1, 2, 3]}, EMBEDDINGS),
        "an empty text": ({"input": ["a", ""]}, EMBEDDINGS),
        "no inputs": ({"input": []}, EMBEDDINGS),
        "no JSON": (b'{"input": ', EMBEDDINGS),
        "no object": (["input"], EMBEDDINGS),
        "an overflow": (b'{"instances": [[1e999]]}', MLFLOW),
        "columns": ({"inputs": {"x": [1]}}, MLFLOW),
        "unequal rows": ({"instances": [[1], [1, 2]]}, MLFLOW),
        "an index": ({"dataframe_split": {"data": [[1]], "index": ["a"]}}, MLFLOW),
    },
)
def test_a_request_that_a_list_could_change_goes_alone(body, path):
    with pytest.raises(Uncombinable):
        part(body, path)


TWO = [{"index": 0}, {"index": 1}]


@table(
    ("response", "cause"),
    {
        "too few": ({"data": TWO[:1]}, "one output for each"),
        "no list": (7, "one output for each"),
        "a repeated index": ({"data": [TWO[0], TWO[0]]}, "does not number"),
        "a second list": ({"data": TWO, "texts": ["a", "b"]}, "'texts' may describe other members"),
        "an echo": ({"data": TWO, "first": "a"}, "'first' may describe other members"),
        "a list in a shared field": ({"data": TWO, "model": ["a", "b"]}, "'model' may describe"),
        "a list in the usage": ({"data": TWO, "usage": {"tokens": [1, 2]}}, "usage has a list"),
    },
)
def test_a_response_that_could_show_another_members_data_is_not_divided(response, cause):
    with pytest.raises(Indivisible, match=cause):
        divide(response, part({"input": "a"}), part({"input": "b"}))


def test_a_response_that_is_a_bare_list_is_divided_into_lists():
    assert divide([1, 2, 3], part({"inputs": [[1], [2]]}, MLFLOW), part({"inputs": [[3]]}, MLFLOW)) == [[1, 2], [3]]


@pytest.mark.parametrize(("fields", "count"), [({}, 3), ({"id": "call"}, 1)], ids=["issued", "the clients' own"])
def test_no_member_gets_an_id_that_was_issued_for_the_call(fields, count):
    shares = divide({"data": TWO, "id": "call"}, part({"input": "a"} | fields), part({"input": "b"} | fields))
    assert len({"call", *(share["id"] for share in shares)}) == count


def test_a_call_leaves_out_the_row_numbers_of_mlflows_client():
    parts = [part({"dataframe_split": {"index": [n], "data": [[n]]}}, MLFLOW) for n in (5, 6)]
    assert json.loads(build_body(call_of(*parts).parts)) == {"dataframe_split": {"data": [[5], [6]]}}


@pytest.mark.parametrize("name", ["x-forwarded-for", "x-real-ip", "cf-connecting-ip", "forwarded"])
@pytest.mark.parametrize("other", ["203.0.113.1", None], ids=["another address", "none"])
def test_members_with_different_addresses_get_one_that_no_server_allows(name, other):
    members = [[f"{name}:10.0.0.1"], [f"{name}:{other}"] if other else []]
    assert merge_equal(members)[name].removeprefix("for=") == NOBODYS_ADDRESS
    assert merge_equal([members[0]] * 2) == {name: "10.0.0.1"}


def test_a_call_takes_the_texts_that_need_the_least_padding():
    waiting = [(length, part({"input": "x" * length})) for length in (90, 20, 55, 85, 50, 25, 60, 45)]
    assert CombinedCall(part({"input": "x" * 50}), LIMITS).choose(waiting, 32) == [50, 55, 45, 60, 25, 20]
