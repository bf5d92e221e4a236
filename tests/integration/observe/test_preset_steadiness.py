"""The vLLM preset reports the same figures for two equal servers under equal load on a real Prometheus."""

import random
import time
from statistics import pstdev

import pytest
from support.batching import make_server, serve
from support.eventually import PATIENCE_SECONDS

from trimtab_common.deadline import Deadline
from trimtab_common.settings import Settings
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.state import PolicyState
from trimtab_controller.observe.observer import Observer

pytestmark = pytest.mark.integration

SCRAPES = 80


def exported(server):
    """What vLLM exports of such a server: two counters, and gauges that show one instant."""
    yield "vllm:e2e_request_latency_seconds_count", server.finished
    yield "vllm:e2e_request_latency_seconds_sum", server.latency_seconds_sum
    yield "vllm:num_requests_running", server.batch_size
    yield "vllm:num_requests_waiting", 0
    yield "vllm:kv_cache_usage_perc", server.batch_size / 60


def past(began):
    """Twenty minutes, scraped every 15 s."""
    rng, servers, lines = random.Random(1), {"a": make_server(), "b": make_server()}, {}
    for scrape in range(SCRAPES):
        serve(servers, 10.0, {"a": 0.5, "b": 0.5}, 15.0, rng)
        for pod, server in servers.items():
            for name, value in exported(server):
                series = f'{name}{{service="svc",pod="{pod}"}} {value} {began + 15 * scrape}'
                lines.setdefault(name, {}).setdefault(pod, []).append(series)
    for name, pods in lines.items():
        yield f"# TYPE {name} unknown"
        for series in pods.values():
            yield from series
    yield "# EOF\n"


def test_equal_servers_keep_equal_weights(backfilled_prometheus, redis_client, policy):
    began = int(time.time()) - 15 * SCRAPES - 60
    url = backfilled_prometheus("\n".join(past(began)))
    made = policy(signals={"preset": "vllm"}, routing={})
    observer = Observer(
        Settings(prometheus_url=url, prometheus_timeout_seconds=PATIENCE_SECONDS), kube=None, redis=redis_client
    )
    memory, shares = PolicyState(), []
    for scrape in range(10, SCRAPES):
        seen = observer.observe([made], began + 15 * scrape + 1, Deadline.after(PATIENCE_SECONDS))
        plan, memory = decide(made, seen.services[made.key], memory)
        shares.append({e.instance: e.weight for e in plan.publish.endpoints}["a"])
    observer.close()
    assert pstdev(shares) <= 0.05
    assert all(0.4 <= share <= 0.6 for share in shares)
