"""Which requests share a batch, how its response is divided, and how a server's failures limit it."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.decide.tables import table
from support.hop_by_hop import HOP_BY_HOP

from trimtab_gateway.combining.batch import Batch, Indivisible
from trimtab_gateway.combining.headers import merge_equal, select_returned
from trimtab_gateway.combining.limits import BatchLimit
from trimtab_gateway.combining.part import build_body, read_part
from trimtab_gateway.profiles.catalog import shipped_profiles
from trimtab_gateway.request.headers import Request

EMBEDDINGS = "/v1/embeddings"
MLFLOW = "/invocations"


def part(body, path=EMBEDDINGS, headers=None):
    headers = {":method": "POST", ":path": path, **(headers or {})}
    rules = [rule for rule in shipped_profiles().http.combine_rules if rule.matches(path.partition("?")[0])]
    lines = "\n".join(f"{name}:{value}" for name, value in headers.items()).encode()
    return read_part(
        Request(headers, True), rules, lines, body if isinstance(body, bytes) else json.dumps(body).encode()
    )


def batch_of(*parts, limit=1000):
    batch = Batch(parts[0], limit, limit)
    assert all(map(batch.add, parts[1:]))
    return batch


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
    batch = batch_of(*(part(body, path) for body in bodies))
    response = answer(path, json.loads(build_body(batch.parts)))
    if "data" in response:
        response["data"] = data.draw(st.permutations(response["data"]))
    shares = list(map(json.loads, batch.split(json.dumps(response).encode())))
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
        "long texts": (({"input": "a" * 600},), ({"input": "b" * 600},), False),
        "a text in a row": (({"inputs": [["a" * 90]]}, MLFLOW), ({"inputs": [["b" * 300]]}, MLFLOW), False),
        "too much text": (({"input": ["a" * 300] * 7},), ({"input": ["b" * 300] * 7},), False),
        "too many inputs": (({"input": ["a"] * 20},), ({"input": ["b"] * 13},), False),
        "a column": ((ROW, MLFLOW), ({"dataframe_records": [{"x": 1.5}]}, MLFLOW), False),
        "a type": ((ROW, MLFLOW), ({"dataframe_records": [{"x": 1.5, "y": 2.5}]}, MLFLOW), False),
        "a nested shape": (({"instances": [[[1], [2]]]}, MLFLOW), ({"instances": [[[1], [2, 3]]]}, MLFLOW), False),
    },
)
def test_only_similar_bodies_are_combined(first, second, is_combined):
    assert Batch(part(*first), 32, 32).add(part(*second)) is is_combined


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
    ],
)
def test_only_headers_that_cannot_change_the_response_may_differ(name, may_differ):
    first, second = (part({"input": "a"}, headers={name: value}) for value in "12")
    assert Batch(first, 32, 32).add(second) is may_differ


@pytest.mark.parametrize("name", [name.lower() for name in HOP_BY_HOP])
def test_a_hop_by_hop_header_may_differ_and_passes_in_neither_direction(name):
    first, second = (part({"input": "a"}, headers={name: value}) for value in "12")
    assert Batch(first, 32, 32).add(second)
    assert merge_equal([[f"{name}:1"], [f"{name}:1"]]) == {}
    assert select_returned([(name, "1")]) == []


def test_the_server_gets_the_equal_headers_and_the_members_those_that_still_hold():
    equal = [":authority:a:80", "cookie:a=1", "cookie:b=2", "user-agent:x", "content-length:9", "x-trimtab-lease:1"]
    merged = merge_equal([[*equal, "x-request-id:1"], [*equal, "x-request-id:2"]])
    assert merged == {":authority": "a:80", "cookie": "a=1; b=2", "user-agent": "x"}
    returned = [("set-cookie", "a"), ("set-cookie", "b"), ("x-version", "7")]
    assert select_returned([("content-length", "9"), ("etag", "x"), *returned]) == returned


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
        "an index": ({"dataframe_split": {"data": [[1]], "index": [0]}}, MLFLOW),
    },
)
def test_a_request_that_a_list_could_change_goes_alone(body, path):
    assert part(body, path) is None


TWO = [{"index": 0}, {"index": 1}]


@table(
    ("response", "cause"),
    {
        "too few": ({"data": TWO[:1]}, "one output for each"),
        "no object": (TWO, "one output for each"),
        "a repeated index": ({"data": [TWO[0], TWO[0]]}, "does not number"),
        "a second list": ({"data": TWO, "texts": ["a", "b"]}, "'texts' may describe other members"),
        "an echo": ({"data": TWO, "first": "a"}, "'first' may describe other members"),
        "a list in a shared field": ({"data": TWO, "model": ["a", "b"]}, "'model' may describe"),
        "a list in the usage": ({"data": TWO, "usage": {"tokens": [1, 2]}}, "usage has a list"),
    },
)
def test_a_response_that_could_show_another_members_data_is_not_divided(response, cause):
    with pytest.raises(Indivisible, match=cause):
        batch_of(part({"input": "a"}), part({"input": "b"})).split(json.dumps(response).encode())


def play(largest_accepted, seconds):
    """Send a full batch every 0.1 s, and return the sizes of those that succeed and of those that fail."""
    limit = BatchLimit()
    succeeded, failed = [], []
    for step in range(10 * seconds):
        inputs = int(limit.max_inputs(32, step / 10))
        if inputs > largest_accepted(step / 10):
            limit.record_failure(inputs, inputs, 0.1, step / 10)
            failed.append(inputs)
        elif inputs:
            limit.record_success(inputs, 0.1)
            succeeded.append(inputs)
    return succeeded, failed


def test_a_server_that_fails_every_batch_gets_only_rare_trials():
    _, failed = play(lambda _: 1, 3600)
    assert failed[:4] == [32, 16, 2, 2]
    assert len(failed) <= 22


def test_the_limit_stays_near_a_servers_maximum():
    succeeded, failed = play(lambda _: 8, 100)
    assert sum(succeeded) / len(succeeded) > 5.5
    assert len(failed) < 0.1 * len(succeeded)


def test_the_limit_recovers_after_an_outage():
    succeeded, _ = play(lambda at: 32 if at > 10 else 1, 30)
    assert succeeded[-1] == 32


def test_the_timeout_follows_the_time_of_an_input():
    limit = BatchLimit()
    assert [limit.timeout_seconds(4, call_seconds) for call_seconds in (None, 0.01, 60.0)] == [3600, 10, 1200]
    limit.record_success(2, 2.0)
    assert limit.timeout_seconds(32, 2.0) == 160
    limit.record_failure(32, 32, 160.0, 0.0)
    assert limit.timeout_seconds(32, 2.0) == 800


def test_a_pause_outlasts_several_of_the_failed_batch():
    limit = BatchLimit()
    limit.record_failure(2, 2, 60.0, 0.0)
    assert [limit.max_inputs(32, at) for at in (599, 601)] == [0, 2]


def test_a_batch_takes_the_texts_that_need_the_least_padding():
    waiting = [(length, part({"input": "x" * length})) for length in (90, 20, 55, 85, 50, 25, 60, 45)]
    assert Batch(part({"input": "x" * 50}), 32, 32).choose(waiting, 32) == [50, 55, 45, 60, 25, 20]
