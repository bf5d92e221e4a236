"""Parsing Prometheus responses gives the same labels and values for any JSON formatting."""

from __future__ import annotations

import json
import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trimtab_controller.observe.prometheus.response import LabelCache, RawVector, decode_vector, parse_response

TEXTS = st.text(st.characters(exclude_categories=["Cs"]), max_size=12) | st.sampled_from(
    ['"value":[1,"2"]', '},{"metric":{', '"}],"result":[', "\\", 'a"b']
)
NUMBERS = st.sampled_from(["0", "0.25", "-5", "1e-05", "NaN", "+Inf", "1.7976931348623157e+308"])
SERIES = st.lists(st.tuples(st.dictionaries(st.sampled_from(["pod", "service", "value", "metric"]), TEXTS), NUMBERS))


def written(series, **how):
    result = [{"metric": labels, "value": [1790000000.123, number]} for labels, number in series]
    said = {"status": "success", "data": {"resultType": "vector", "result": result}, "warnings": ["one"]}
    return json.dumps(said, **how).encode()


def read(body, known):
    document = parse_response(body)
    labels, numbers = decode_vector(document["data"]["result"], body, known)
    return list(labels), [str(number) for number in numbers], document["warnings"]


@given(SERIES)
def test_all_json_formattings_parse_identically(series):
    expected = [labels for labels, _ in series], [str(float(number)) for _, number in series], ["one"]
    known = LabelCache(dict)
    for how in ({"separators": (",", ":")}, {"separators": (",", ":"), "ensure_ascii": False}, {"indent": 1}):
        assert read(written(series, **how), known) == expected
        assert read(written(series[::-1], **how), known)[0] == expected[0][::-1]


def test_label_set_is_parsed_once():
    seen = []
    known = LabelCache(lambda labels: seen.append(labels) or labels["pod"])
    for number in ("1", "2"):
        body = written([({"pod": "a"}, number), ({"pod": "b"}, "NaN")], separators=(",", ":"))
        result = parse_response(body)["data"]["result"]
        assert isinstance(result, RawVector)
        labels, (one, other) = decode_vector(result, body, known)
        assert (labels, one, math.isnan(other)) == (["a", "b"], float(number), True)
    assert seen == [{"pod": "a"}, {"pod": "b"}]


@pytest.mark.parametrize(
    ("part", "broken", "error"),
    [
        pytest.param(b'"a"', b"7", TypeError, id="a label that is no text"),
        pytest.param(b'"1"', b"null", TypeError, id="no number"),
        pytest.param(b'"metric"', b'"labels"', KeyError, id="another key"),
        pytest.param(b'"a"', b'"a\xff"', ValueError, id="no UTF-8"),
        pytest.param(b'"a"', b'"a\n"', ValueError, id="a line break"),
        pytest.param(b"]}]}", b"]", ValueError, id="torn"),
    ],
)
def test_non_vector_response_is_rejected(part, broken, error):
    body = written([({"pod": "a"}, "1"), ({"pod": "b"}, "2")], separators=(",", ":"))
    assert part in body
    with pytest.raises(error):
        read(body.replace(part, broken, 1), LabelCache(dict))
