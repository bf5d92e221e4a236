"""A hang in the dashboard's data and in the metrics, and the figures of a server that has restarted."""

import pytest
from support.gateway_dashboard import running_dashboard
from support.gateway_pools import answer, endpoint

from trimtab_gateway.dashboard.data import DashboardData
from trimtab_gateway.dashboard.viewer import Viewer


@pytest.fixture
def gateway(clock):
    with running_dashboard(clock) as dashboard:
        yield dashboard


@pytest.fixture
def service(gateway):
    service = gateway.add("app", [1])
    gateway.play(2, lambda _: (200, 0.05))
    return service


def test_the_metric_is_1_from_a_hang_until_a_request_succeeds(gateway, service):
    gauge = f'trimtab_gateway_hung{{policy="{service.policy}"}}'
    stuck = gateway.route()
    gateway.pass_time(75)
    assert f"{gauge} 1.0" in gateway.request("/metrics").text
    answer(stuck)
    assert f"{gauge} 0.0" in gateway.request("/metrics").text


@pytest.mark.usefixtures("service")
def test_a_tenant_sees_a_hang_without_the_others_requests(gateway):
    gateway.route()
    gateway.pass_time(75)
    (figures,) = DashboardData(gateway.directory).services(Viewer("red"))
    assert figures["hang"]["summary"] == "no request answered for 75 s"


def test_a_server_that_is_down_is_reported_instead_of_its_hang(gateway, service):
    gateway.route()
    gateway.pass_time(75)
    service.pool.health.record_probe(service.pool.members.by_endpoint[endpoint(1)], "Connection refused")
    assert gateway.services()[0]["hang"] is None


def test_a_restarted_servers_times_cover_the_same_requests_as_its_share(gateway, service):
    gateway.pass_time(15)
    gateway.restart(service, 1)
    assert gateway.column("share") == [1.0]
    assert gateway.column("latency_seconds")[0]["mean"] == pytest.approx(0.05)
    gateway.pass_time(70)
    assert gateway.column("share") == [None]
    assert gateway.column("latency_seconds")[0]["mean"] is None
