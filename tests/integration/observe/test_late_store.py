"""Samples that reach a real Prometheus late, as they do through a collector, or seem to because a clock is wrong."""

from contextlib import closing
from itertools import count

import pytest
from support.eventually import PATIENCE_SECONDS
from support.model_servers import counter, histogram
from support.remote_write import sample, write

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_common.deadline import Deadline
from trimtab_common.settings import Settings
from trimtab_common.signals import Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.state import PolicyState
from trimtab_controller.observe.history.queries import build_history_queries
from trimtab_controller.observe.observer import Observer
from trimtab_controller.observe.prometheus.client import PrometheusServer

pytestmark = pytest.mark.integration

RPS = 2.0
SECONDS = (1.6, 0.4, 0.4, 0.4)


@pytest.fixture(scope="module")
def url(backfilled_prometheus):
    return backfilled_prometheus("", "--web.enable-remote-write-receiver")


@pytest.fixture
def start():
    return int(SYSTEM_CLOCK.time()) - 600


@pytest.fixture
def deliver(url, start):
    """Return a function that stores a service's scrapes up to a time. The first of its servers is slow."""
    delivered = {}

    def store(service, until):
        since = delivered.get(service, 0)
        delivered[service] = until
        for number, seconds in enumerate(SECONDS):
            target = {"service": service, "pod": f"{service}-{number}", "instance": f"127.0.0.{number + 1}:8000"}
            route = {"handler": "/predict", "method": "POST"}
            series = [
                ("up", {}, 1, 0),
                *counter("http_requests_total", RPS, status="2xx", **route),
                *histogram("http_request_duration_seconds", RPS, seconds, **route),
                *histogram("http_request_duration_highr_seconds", RPS, seconds),
            ]
            times = [at for at in range(start - 600 + 4 * number, until + 1, 15) if at > since]
            rows = [
                (
                    labels | target | {"__name__": name},
                    [sample(first + rate * (at - start + 900), at) for at in times],
                    [],
                )
                for name, labels, first, rate in series
            ]
            if times:
                write(url, rows)

    return store


@pytest.fixture
def observer(url, redis_client):
    settings = Settings(prometheus_url=url, prometheus_timeout_seconds=PATIENCE_SECONDS)
    with closing(Observer(settings, kube=None, redis=redis_client)) as observer:
        yield observer


@pytest.fixture
def routed(policy):
    def build(name):
        instances = {"selector": {"service": name}, "key": "instance", "endpoint": "http://{instance}"}
        return policy(name, instances=instances, signals={"preset": "fastapi"}, slo={"latency": "5s"}, routing={})

    return build


def observe(observer, policies, at):
    return list(observer.observe(policies, at, Deadline.after(PATIENCE_SECONDS)).services.values())


def rates(service):
    return [instance.fresh_value(Signal.RATE) for instance in service.instances]


def test_the_first_reading_ranks_a_late_service_like_a_prompt_one(observer, deliver, routed, start):
    deliver("late", start - 30)
    deliver("prompt", start)
    policies = [routed("late"), routed("prompt")]
    late, prompt = observe(observer, policies, start)
    assert (late.store_lag_seconds, prompt.store_lag_seconds) == (30.0, 0.0)
    assert rates(late) == rates(prompt) == [pytest.approx(RPS)] * 4
    plans = [decide(*pair, PolicyState())[0] for pair in zip(policies, (late, prompt), strict=True)]
    slow_weights = [min(row.weight for row in plan.publish.endpoints) for plan in plans]
    assert slow_weights[0] == pytest.approx(slow_weights[1])
    assert slow_weights[0] < 0.2
    (warning,) = observer.metric_warnings.texts()
    assert "late: warning: samples reach Prometheus about 30 s late" in warning


def test_a_lag_above_fresh_for_is_learned_and_a_stop_is_missing_data(observer, deliver, routed, start):
    policies = [routed("distant")]
    ticks = count(start, 15)
    for _ in range(12):
        at = next(ticks)
        deliver("distant", at - 90)
        (service,) = observe(observer, policies, at)
    assert service.store_lag_seconds == 90.0
    assert rates(service) == [pytest.approx(RPS)] * 4
    for _ in range(6):
        (service,) = observe(observer, policies, next(ticks))
    assert service.store_lag_seconds == 90.0
    assert rates(service) == [None] * 4


class WrongClock(Clock):
    def __init__(self, ahead_seconds):
        self._ahead_seconds = ahead_seconds

    def time(self):
        return super().time() + self._ahead_seconds


@pytest.mark.parametrize(("ahead_seconds", "warning"), [(0, ""), (400, "s ahead of"), (-150, "s behind")])
def test_a_wrong_clock_is_told_from_a_late_store(url, redis_client, deliver, routed, start, ahead_seconds, warning):
    name = f"skew{ahead_seconds}"
    deliver(name, start - 30)
    settings = Settings(prometheus_url=url, prometheus_timeout_seconds=PATIENCE_SECONDS)
    with closing(Observer(settings, kube=None, redis=redis_client, clock=WrongClock(ahead_seconds))) as observer:
        snapshot = observer.observe([routed(name)], start + ahead_seconds, Deadline.after(PATIENCE_SECONDS))
    (service,) = snapshot.services.values()
    assert [warning in problem for problem in snapshot.problems] == [True] * bool(warning)
    assert service.store_lag_seconds in {30.0, 35.0}  # the skew is known to within the query's duration
    assert rates(service) == [pytest.approx(RPS)] * 4


def test_the_history_ends_where_a_late_store_is_complete(url, deliver, routed):
    now = int(SYSTEM_CLOCK.time())
    deliver("history", now - 70)
    with closing(PrometheusServer(url, Settings(prometheus_timeout_seconds=PATIENCE_SECONDS), SYSTEM_CLOCK)) as server:
        assert build_history_queries(server, routed("history"), now - 3600, now).lag_seconds == 120
        assert build_history_queries(server, routed("history"), now - 3600, now - 120).lag_seconds == 0
