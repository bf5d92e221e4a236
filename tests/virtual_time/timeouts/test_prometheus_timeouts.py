"""A call to a stalled Prometheus ends at exactly its time limit."""

from contextlib import closing
from urllib.parse import urlsplit

import pytest
from support.scripted_api import STALLS, Answer

from lab.no_skew import NO_SKEW
from trimtab_common.deadline import Deadline
from trimtab_common.errors import TimedOut
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.settings import Settings
from trimtab_controller.observe.metrics_reader import MetricsReader
from trimtab_controller.observe.prometheus.client import PrometheusServer

AT = 1_790_000_000.0
TIMEOUT_SECONDS = 7.0
LIMITS = [
    pytest.param(1000.0, TIMEOUT_SECONDS, id="configured timeout"),
    pytest.param(2.5, 2.5, id="earlier tick deadline"),
]
CALLS = {
    "query": lambda prometheus, deadline: prometheus.instant_query("up", AT, deadline),
    "labels": lambda prometheus, deadline: prometheus.labels("up", AT, deadline),
    "targets": lambda prometheus, deadline: prometheus.targets(deadline),
}


@pytest.fixture
def settings(api):
    return Settings(prometheus_url=api.url, prometheus_timeout_seconds=TIMEOUT_SECONDS)


@pytest.fixture
def prometheus(api, settings, clock):
    with closing(PrometheusServer(api.url, settings, clock)) as client:
        client.reload_credentials()
        yield client


@pytest.mark.parametrize(("tick_seconds", "limit_seconds"), LIMITS)
@pytest.mark.parametrize("how", STALLS)
def test_a_stalled_query_ends_at_exactly_its_limit(
    prometheus, api, clock, sockets, *, how, tick_seconds, limit_seconds
):
    api.script.append(Answer(how=how))
    with pytest.raises(TimedOut) as raised:
        prometheus.instant_query("up", AT, Deadline.after(tick_seconds, clock))
    assert clock.elapsed == limit_seconds
    assert raised.value.message == f"{api.url}: no answer within {limit_seconds} s"
    assert (sockets.connects, sockets.reads) == ([limit_seconds], {limit_seconds})
    assert len(api.requests) == 1


@pytest.mark.parametrize(("tick_seconds", "limit_seconds"), LIMITS)
@pytest.mark.parametrize("call", ["labels", "targets"])
def test_a_stalled_metadata_call_ends_at_exactly_its_limit(
    prometheus, api, clock, *, call, tick_seconds, limit_seconds
):
    api.script.append(Answer(how="drip_body"))
    with pytest.raises(TimedOut):
        CALLS[call](prometheus, Deadline.after(tick_seconds, clock))
    assert clock.elapsed == limit_seconds


def test_a_range_query_may_use_all_the_time_until_its_deadline(prometheus, api, clock, sockets):
    api.script.append(Answer(how="drip_body"))
    with pytest.raises(TimedOut):
        prometheus.range("up", AT - 3600, AT, 60, Deadline.after(90, clock))
    assert (clock.elapsed, sockets.connects, sockets.reads) == (90, [90], {90})


@pytest.mark.parametrize("call", CALLS)
def test_connecting_to_prometheus_is_tried_once_and_ends_at_the_timeout(prometheus, api, clock, sockets, call):
    sockets.unreachable_ports.add(urlsplit(api.url).port)
    with pytest.raises(TimedOut):
        CALLS[call](prometheus, Deadline.after(1000, clock))
    assert (clock.elapsed, sockets.connects) == (TIMEOUT_SECONDS, [TIMEOUT_SECONDS])


def test_a_stalled_prometheus_costs_two_timeouts_in_the_first_tick_and_one_in_each_later_tick(api, settings, clock):
    api.handler = lambda _request: Answer(how="drip_status_line")
    spec = {"instances": {"selector": {"service": "svc"}}, "signals": {"preset": "fastapi"}}
    policy = LoadPolicy(
        apiVersion="trimtab/v1", kind="LoadPolicy", metadata={"name": "svc", "namespace": "models"}, spec=spec
    )
    with closing(MetricsReader(settings, clock, NO_SKEW)) as reader:
        for timeouts in (2, 3, 4):
            problems = reader.read([policy], AT, Deadline.after(1000, clock)).problems
            assert problems == [f"Prometheus: {api.url}: no answer within {TIMEOUT_SECONDS} s"]
            assert clock.elapsed == timeouts * TIMEOUT_SECONDS
