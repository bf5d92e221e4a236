"""The format of the ranking document, which is the contract between controller and clients."""

import json
import subprocess
import sys
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.releases import PREVIOUS, environment

from trimtab.contract import MAX_ENGINES, Endpoint, InvalidDocument, Ranking, parse_ranking, ranking_document

numbers = st.none() | st.floats(allow_nan=False, allow_infinity=False)
endpoints = st.builds(
    Endpoint,
    endpoint=st.text(),
    instance=st.text(),
    rank=st.integers(1, 10_000),
    weight=st.floats(0, 1),
    state=st.sampled_from(["serving", "warming", "stale", "ejected"]),
    age=numbers,
    latency=numbers,
    cpu=numbers,
    memory=numbers,
    why=st.text(),
    engines=st.none() | st.integers(2, MAX_ENGINES),
)
rankings = st.builds(
    Ranking,
    policy=st.text(),
    seq=st.integers(0, 2**53),
    published_at=st.floats(0, 1e12),
    valid_for=st.floats(0, 1e6),
    limit=st.none() | st.integers(0, 100_000),
    panic=st.booleans(),
    endpoints=st.lists(endpoints, max_size=5).map(tuple),
    retry_after=st.none() | st.floats(0, 1e6),
    asleep=st.booleans(),
    wake_seconds=st.none() | st.floats(0, 1e6),
    startup_seconds=st.none() | st.floats(0, 1e6),
    loading=st.booleans(),
    utilisation=st.none() | st.floats(0, 1),
    data_parallel_size=st.none() | st.integers(1, MAX_ENGINES),
    offloaded_cache_tokens=st.none() | st.integers(1, 10**9),
)


def document_of(ranking):
    return ranking_document(**{name: getattr(ranking, name) for name in Ranking.__slots__})


@pytest.mark.slow
@given(rankings)
def test_ranking_document_round_trips(ranking):
    text = document_of(ranking)
    assert parse_ranking(text) == parse_ranking(text.encode()) == ranking
    assert document_of(parse_ranking(text)) == text


def test_the_document_has_the_published_shape():
    row = Endpoint("http://10.0.0.7:8000", "model-7d9", 1, 0.31, "serving", 3.2, 0.121, 0.55, 0.4, "capacity 42.1/s")
    text = ranking_document(
        policy="models/model-service",
        seq=1842,
        published_at=1790000000.0,
        valid_for=60,
        limit=40,
        panic=False,
        endpoints=[row],
    )
    assert text == (
        '{"v":1,"policy":"models/model-service","seq":1842,"published_at":1790000000.0,"valid_for":60,"limit":40,'
        '"panic":false,"endpoints":[{"endpoint":"http://10.0.0.7:8000","instance":"model-7d9","rank":1,"weight":0.31,'
        '"state":"serving","age":3.2,"latency":0.121,"cpu":0.55,"memory":0.4,"why":"capacity 42.1/s"}]}'
    )


GOOD = json.loads(
    ranking_document(
        policy="a/b",
        seq=1,
        published_at=1.0,
        valid_for=60.0,
        limit=None,
        panic=False,
        endpoints=[Endpoint("http://x", "x", 1, 1.0, "serving")],
    )
)


def test_unknown_ranking_fields_are_ignored():
    newer = {**GOOD, "shiny": 1, "endpoints": [{**GOOD["endpoints"][0], "zone": "b"}]}
    assert parse_ranking(json.dumps(newer)) == parse_ranking(json.dumps(GOOD))


def test_clients_of_the_previous_release_read_the_current_ranking():
    newest = Ranking(
        "a/b", 7, 1.0, 60.0, 4, False, (Endpoint("http://x", "x", 1, 1.0, "serving"),), 1.5, True, 9.0, 0.8
    )
    newest = replace(newest, startup_seconds=9.0, loading=True)
    reads = (
        "import sys; from trimtab.contract import parse_ranking as p; print(p(sys.stdin.read()).endpoints[0].weight)"
    )
    done = subprocess.run(
        [sys.executable, "-c", reads],
        input=document_of(newest),
        env=environment(PREVIOUS),
        text=True,
        capture_output=True,
        check=False,
    )
    assert (done.stdout, done.stderr) == ("1.0\n", "")


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("", "invalid JSON"),
        ("[]", "not a JSON object"),
        (json.dumps({**GOOD, "v": 2}), "version 2 is not 1"),
        (json.dumps({**GOOD, "v": None}), "version None"),
        (json.dumps({**GOOD, "seq": "1"}), "seq is not a finite number"),
        (json.dumps({**GOOD, "seq": True}), "seq is not a finite number"),
        (json.dumps({**GOOD, "valid_for": float("inf")}), "valid_for is not a finite number"),
        (json.dumps({**GOOD, "endpoints": None}), "endpoints is not a list"),
        (json.dumps({**GOOD, "endpoints": ["x"]}), "an endpoint is not an object"),
        (json.dumps({**GOOD, "endpoints": [{**GOOD["endpoints"][0], "weight": -1}]}), "weight -1 is negative"),
        (
            json.dumps({**GOOD, "endpoints": [{**GOOD["endpoints"][0], "weight": float("nan")}]}),
            "weight is not a finite",
        ),
        (json.dumps({**GOOD, "endpoints": [{**GOOD["endpoints"][0], "endpoint": None}]}), "endpoint is not a string"),
    ],
)
def test_invalid_ranking_is_rejected_with_a_reason(text, words):
    with pytest.raises(InvalidDocument, match=words):
        parse_ranking(text)


def test_non_finite_number_is_never_written():
    with pytest.raises(ValueError, match="JSON compliant"):
        document_of(Ranking("a/b", 1, float("nan"), 60.0, None, False, ()))
