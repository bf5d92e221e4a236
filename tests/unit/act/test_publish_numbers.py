"""Published rankings are strict JSON, without NaN or infinities."""

import json
import math

import pytest

from trimtab_controller.act.publish import _ranking_json
from trimtab_controller.model.plan import EndpointState, Publish, RankedEndpoint


def document(instance, latency):
    row = RankedEndpoint("http://10.0.0.1:8000", instance, 1, 1.0, EndpointState.SERVING, latency=latency)
    return _ranking_json("models/llm", Publish((row,), None, False, 60.0), 1, 1000.0)


@pytest.mark.parametrize("latency", [math.nan, math.inf, -math.inf], ids=str)
def test_a_number_that_is_not_finite_is_refused(latency):
    with pytest.raises(ValueError, match="not JSON compliant"):
        document("a", latency)


def test_instance_may_be_named_like_a_non_finite_number():
    assert json.loads(document("NaN-Infinity", 0.5))["endpoints"][0]["instance"] == "NaN-Infinity"
