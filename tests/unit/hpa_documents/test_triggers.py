"""Reading and writing per-replica request targets in HPA metrics and KEDA triggers."""

import pytest

from trimtab_controller.hpa_documents.triggers import movable_target, with_target
from trimtab_controller.model.snapshot import ResourceTarget

SERVER = {"serverAddress": "http://prometheus:9090"}


def trigger(query, threshold="20", **more):
    return {"type": "prometheus", "metadata": {**SERVER, "query": query, "threshold": threshold}, **more}


def external(name, kind="External", **target):
    target = target or {"type": "AverageValue", "averageValue": "20"}
    return {"type": kind, kind.lower(): {"metric": {"name": name}, "target": target}}


@pytest.mark.parametrize(
    ("metric", "count"),
    [
        pytest.param(trigger('sum(vllm:num_requests_running{namespace="a/b"})'), 20, id="vLLM"),
        pytest.param(trigger("sum by (model) (sglang:num_running_reqs) or vector(0)", "12.5"), 12, id="SGLang"),
        pytest.param(trigger("sum(vllm:num_requests_running) + sum(vllm:num_requests_waiting)"), 20, id="all inside"),
        pytest.param(trigger("sum(max_over_time(http_requests_in_progress[1m]))"), 20, id="the most of a minute"),
        pytest.param(trigger("sum(vllm:num_requests_waiting)"), None, id="those that wait"),
        pytest.param(trigger("avg(vllm:num_requests_running)"), None, id="a mean: its target is none of a replica"),
        pytest.param(trigger("sum(vllm:num_requests_running) / 8"), None, id="some other number"),
        pytest.param(trigger("sum(vllm:num_requests_running)", metricType="Value"), None, id="of all replicas"),
        pytest.param(trigger("sum(vllm:num_requests_running)", "0.3"), None, id="less than one"),
        pytest.param(trigger("sum(vllm:num_requests_running)", "many"), None, id="no number"),
        pytest.param(trigger("sum(rate(requests_running_total[1m]))"), None, id="a rate"),
        pytest.param({"type": "cron", "metadata": {"timezone": "UTC"}}, None, id="another trigger"),
        pytest.param(external("vllm:num_requests_running", "Pods"), 20, id="an HPA's, of its pods"),
        pytest.param(
            external("inflight_requests", type="AverageValue", averageValue="12500m"), 12, id="in thousandths"
        ),
        pytest.param(external("inflight_requests", type="Value", value="20"), None, id="an HPA's, of all replicas"),
        pytest.param(external("queue_depth"), None, id="a queue"),
    ],
)
def test_request_target_is_read_and_rewritten_in_place(metric, count):
    found = movable_target(metric)
    assert found == (None if count is None else ResourceTarget("requests", count))
    if found is not None:
        after = with_target(metric, ResourceTarget("requests", 30))
        assert movable_target(after) == ResourceTarget("requests", 30)
        assert str(after).replace("30", "?") == str(metric).replace("'20'", "'?'").replace("12.5", "?").replace(
            "12500m", "?"
        )
