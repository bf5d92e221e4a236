"""The whole controller beside a Prometheus, a cluster or a Redis whose clock differs from its own."""

import json

import pytest
from virtual_fleet import SCRAPE_SECONDS
from virtual_world import REPLICAS

from trimtab.contract import Keys
from trimtab_common.deadline import Deadline
from trimtab_controller.app import build
from trimtab_controller.commands.plan import plan
from trimtab_controller.observe.admission import KEY_TTL_SECONDS
from trimtab_controller.observe.prometheus.client import PrometheusServer
from trimtab_controller.observe.redis import read_redis
from trimtab_controller.observe.skew_reader import MEASURED_SKEW

SKEWS = pytest.mark.parametrize(("seconds", "words"), [(400, "400 s ahead of"), (-150, "150 s behind")])


def set_controllers_clock_ahead(world, monkeypatch, seconds):
    """Step the clock, except for Prometheus. It must not scrape afterwards, as samples would get the new time."""
    world.scraper.is_running = False
    world.clock.step_wall_clock(seconds)
    monkeypatch.setattr(PrometheusServer, "current_time", lambda *_: world.clock.time() - seconds)


@SKEWS
def test_plan_names_the_clock_as_the_only_problem(world, monkeypatch, capsys, seconds, words):
    set_controllers_clock_ahead(world, monkeypatch, seconds)
    assert plan(world.settings(), as_json=True, clock=world.clock) == 1
    (problem,) = json.loads(capsys.readouterr().out)["problems"]
    assert f"the controller's clock is {words} this server's" in problem
    assert "NTP" in problem


@SKEWS
def test_the_log_and_the_dashboard_warn_while_metrics_stay_fresh(world, monkeypatch, seconds, words):
    set_controllers_clock_ahead(world, monkeypatch, seconds)
    controller = world.start_controller(MEASURED_SKEW)
    assert [words in line["message"] for line in controller.lines("problem")] == [True]
    (dependency,) = controller.app.metrics.history.service(world.plain, world.clock.time())["dependencies"]
    assert (words in dependency["error"], dependency["is_down"]) == (True, False)
    assert len(set(world.weights(world.plain).values())) == REPLICAS


def test_what_was_detected_at_the_wrong_time_is_detected_again(world, monkeypatch):
    set_controllers_clock_ahead(world, monkeypatch, 400)
    with build(world.settings(), dry_run=True, clock=world.clock) as app:
        service = app.once(app.store.policies).snapshot.services[world.plain]
    assert service.scraped_every == SCRAPE_SECONDS


def test_a_prometheus_that_is_down_is_not_asked_for_its_time(world, monkeypatch):
    set_controllers_clock_ahead(world, monkeypatch, 400)
    world.to_prometheus.refuse()
    with build(world.settings(), dry_run=True, clock=world.clock) as app:
        (problem,) = app.once(app.store.policies).snapshot.problems
    assert not problem.partial


@pytest.mark.parametrize("between_ticks", [False, True])
def test_a_pod_of_a_node_whose_clock_is_ahead_is_not_ready_in_the_future(world, monkeypatch, between_ticks):
    set_controllers_clock_ahead(world, monkeypatch, 0)
    controller = world.start_controller(MEASURED_SKEW)
    observer = controller.app.loop.observer
    (policy,) = (policy for policy in controller.app.store.policies if policy.key == world.chat)
    now = world.clock.time()
    deadline = Deadline.after(5, world.clock)
    service = observer.observe([policy], now, deadline).services[world.chat]
    ready = {"type": "Ready", "status": "True", "lastTransitionTime": "2099-01-01T00:00:00Z"}
    world.store.set_status("pods", world.namespace, "chat-0", {"phase": "Running", "conditions": [ready]})
    if between_ticks:
        services, _ = observer.refresh([(policy, service)], now, deadline)
    else:
        services = observer.observe([policy], now, deadline).services
    assert services[world.chat].instances[0].ready_at == now


@pytest.mark.parametrize("seconds", [400, -150])
def test_the_gateways_gauges_expire_on_the_clock_of_redis(world, seconds):
    world.write_chat_policy(admission={})
    policies = world.start_controller().app.store.policies
    key = Keys(world.chat).admission_counters
    world.redis.hset(key, mapping={"waiting": 12, "at": round(1000 * world.clock.time())})
    world.redis.expire(key, int(KEY_TTL_SECONDS))
    for age_seconds, waiting in ((1, 12), (5, 0)):
        world.clock.advance(age_seconds)
        views, _ = read_redis(world.redis, policies, now=world.clock.time() + seconds)
        assert views[world.chat].admission.value.waiting == waiting
