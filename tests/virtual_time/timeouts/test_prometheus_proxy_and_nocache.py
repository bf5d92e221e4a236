"""The Prometheus client behind a proxy, and against stores that reject `nocache`."""

import gc
from contextlib import closing

import pytest
from support.scripted_api import STALLS, Answer
from urllib3 import HTTPConnectionPool

from trimtab_common.deadline import Deadline
from trimtab_common.errors import Rejected, TimedOut
from trimtab_common.settings import Settings
from trimtab_controller.observe.prometheus.client import NOCACHE_RETRY_SECONDS, PrometheusServer

AT = 1_790_000_000.0
TIMEOUT_SECONDS = 7.0
EMPTY = Answer(200, {"status": "success", "data": {"resultType": "vector", "result": []}})
QUERIES = {
    "instant": lambda prometheus, deadline: prometheus.instant_query("up", AT, deadline),
    "range": lambda prometheus, deadline: prometheus.range("up", AT - 60, AT, 60, deadline),
}


def connect(url, clock):
    settings = Settings(prometheus_url=url, prometheus_timeout_seconds=TIMEOUT_SECONDS)
    return closing(PrometheusServer(url, settings, clock))


@pytest.fixture
def proxied(api, clock, monkeypatch):
    """Return a client for a closed loopback port, with the scripted server as its proxy."""
    monkeypatch.setenv("http_proxy", api.url)
    monkeypatch.delenv("no_proxy", raising=False)
    monkeypatch.delenv("NO_PROXY", raising=False)
    with connect("http://127.0.0.1:1", clock) as prometheus:
        yield prometheus


def count_subclasses(base):
    return sum(1 + count_subclasses(subclass) for subclass in base.__subclasses__())


def test_queries_through_a_proxy_create_no_classes_and_share_one_connection(proxied, api, clock, sockets):
    api.handler = lambda _request: EMPTY
    proxied.instant_query("up", AT, Deadline.after(60, clock))
    gc.collect()
    classes = count_subclasses(HTTPConnectionPool)
    for _ in range(3):
        proxied.instant_query("up", AT, Deadline.after(60, clock))
    assert count_subclasses(HTTPConnectionPool) == classes
    assert (len(api.requests), len(sockets.connects)) == (4, 1)


@pytest.mark.parametrize("how", STALLS)
def test_a_stalled_proxy_is_cut_off_at_exactly_the_timeout(proxied, api, clock, how):
    api.script.append(Answer(how=how))
    with pytest.raises(TimedOut):
        proxied.instant_query("up", AT, Deadline.after(60, clock))
    assert clock.elapsed == TIMEOUT_SECONDS


@pytest.mark.parametrize("query", QUERIES)
@pytest.mark.parametrize("message", ['Unknown name "nocache"', "invalid argument"])
def test_nocache_is_omitted_for_an_hour_after_a_store_rejects_it(api, clock, query, message):
    rejection = Answer(400, {"error": {"code": 400, "message": message}})
    api.handler = lambda request: rejection if "nocache" in request.query else EMPTY
    with connect(api.url, clock) as prometheus:
        for pause_seconds in (1, NOCACHE_RETRY_SECONDS, 0):
            QUERIES[query](prometheus, Deadline.after(60, clock))
            clock.advance(pause_seconds)
    assert ["nocache" in request.query for request in api.requests] == [True, False, False, True, False]


def test_an_invalid_query_does_not_turn_nocache_off(api, clock):
    rejection = Answer(400, {"status": "error", "error": "cannot serve /api/v1/query?nocache=1"})
    api.script.extend([rejection, rejection, EMPTY])
    with connect(api.url, clock) as prometheus:
        with pytest.raises(Rejected):
            prometheus.instant_query("up{", AT, Deadline.after(60, clock))
        prometheus.instant_query("up", AT, Deadline.after(60, clock))
    assert api.requests[-1].query["nocache"] == "1"
