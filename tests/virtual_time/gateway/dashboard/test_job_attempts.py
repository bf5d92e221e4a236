"""A stored job's attempt is no client's request."""

import pytest


@pytest.mark.parametrize(("headers", "streams"), [({}, 1), ({"x_trimtab_job": "run"}, 0)], ids=["request", "job"])
def test_only_a_clients_stream_counts_against_the_ttft_target(envoy, headers, streams):
    envoy.pools.shared.jobs = object()  # only a gateway with jobs reads their header
    service = envoy.add("vllm", llm=True, prefix_aware=True)
    exchange = envoy.start("POST /v1/completions", {"prompt": "hello", "stream": True}, **headers)
    envoy.admit()
    assert exchange.server
    (on_first_token,) = envoy.picker.awaiting_first_token.values()
    on_first_token()
    assert service.scheduler.metrics.ttft_seconds.count == streams
