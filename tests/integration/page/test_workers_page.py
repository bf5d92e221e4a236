"""The dashboard of workers without metrics, from the whole controller beside a real Redis and without Kubernetes."""

import contextlib
import itertools
import json

import pytest
from support.virtual_controller import Controller, Log
from support.virtual_scheduler import run_apscheduler_on

from lab.clock import VirtualClock
from lab.ports import free_port
from lab.redis import RedisServer
from trimtab_common.settings import Settings
from trimtab_controller.report.http import HttpServer

KEY = "tasks/workers"
LIST = "tasks"
INTERVAL_SECONDS = 15
BOTH_PAGES = pytest.mark.parametrize("place", ["", KEY], ids=["list", "service"])


class Workers:
    """A controller with one policy for a plain list, and a tab that shows its dashboard."""

    def __init__(self, browser, folder, monkeypatch, stack, backlog, target, prepare):
        self.browser = browser
        self.clock = VirtualClock(1_750_000_000.0)
        self._numbers = itertools.count()
        run_apscheduler_on(self.clock, monkeypatch)
        server = stack.enter_context(RedisServer.start(folder / "redis"))
        self.redis = stack.enter_context(server.client())
        prepare(self.redis)
        scaling = {"scaleTargetRef": {"name": "workers"}, "minReplicas": 0, "idleAfter": "10m"}
        spec = {"backlog": backlog, "slo": {"latency": target}, "scaling": scaling}
        metadata = {"name": "workers", "namespace": "tasks"}
        policy = {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": metadata, "spec": spec}
        policies = folder / "policies"
        policies.mkdir()
        (policies / "workers.yaml").write_text(json.dumps(policy))
        flags = {"policies": str(policies), "redis_url": server.url, "kubernetes": "off"}
        log = Log(self.clock)
        log.attach()
        controller = Controller(Settings.load(flags, environ={}), self.clock, log)
        stack.callback(controller.stop)
        metrics = controller.app.metrics
        self.server = HttpServer(("127.0.0.1", 0), metrics, controller.app.health, metrics.history)
        self.server.start()
        stack.callback(self.server.stop)

    def add_tasks(self, ticks):
        """Add a task before each tick, which no worker takes."""
        for _ in range(ticks):
            self.redis.rpush(LIST, f"task-{next(self._numbers)}")
            self.clock.advance(INTERVAL_SECONDS)

    def open(self, place):
        self.browser.open(f"http://127.0.0.1:{self.server.port}/#/{place}", 1280)
        return self.text()

    def refresh(self, script=""):
        self.browser.evaluate(f"{script}; window.isRefreshed = false; refresh().then(() => {{ isRefreshed = true; }})")
        self.browser.wait_for("window.isRefreshed")
        return self.text()

    def open_both_pages(self):
        return [self.open(place) for place in ("", KEY)]

    def text(self):
        return " ".join(self.browser.evaluate("document.body.innerText").split())


@pytest.fixture
def start(browser, tmp_path, monkeypatch):
    with contextlib.ExitStack() as stack:

        def start_workers(target="50s", prepare=lambda _redis: None, **fields):
            return Workers(browser, tmp_path, monkeypatch, stack, {"list": LIST, **fields}, target, prepare)

        yield start_workers


@BOTH_PAGES
def test_the_oldest_wait_is_shown_as_a_range_and_is_met_only_by_its_upper_bound(start, place):
    workers = start()
    workers.add_tasks(1)
    assert "oldest wait at most 15 s" in workers.open(place)

    workers.add_tasks(3)
    text = workers.open(place)
    assert "oldest wait 45 s to 60 s" in text
    assert "The SLO is met" not in text
    assert "SLO violated" not in text

    workers.add_tasks(1)
    assert "oldest wait 60 s to 75 s violated" in workers.open(place)


def test_a_list_that_turns_over_between_two_readings_has_bounds_for_its_wait_and_rates(start):
    workers = start(target="5s")
    for tick in range(3):
        workers.redis.delete(LIST)
        workers.redis.rpush(LIST, *(f"task-{tick}-{number}" for number in range(60)))
        workers.clock.advance(INTERVAL_SECONDS)
    for text in workers.open_both_pages():
        assert "oldest wait at most 15 s" in text
        assert "60 waiting at least 4/s arrive, at least 4/s leave" in text
        assert "a shorter `interval`" in text.partition("SLO not measured")[2]


@pytest.mark.parametrize(
    ("prepare", "cause"),
    [
        pytest.param(lambda redis: redis.rpush("taks", "task"), "the queue tasks has never been seen", id="mistyped"),
        pytest.param(lambda redis: redis.rpush(LIST, "a", "b"), "2 waiting, for an unknown time", id="older tasks"),
        pytest.param(lambda redis: redis.set(LIST, "text"), "is not a list; name the list", id="wrong type"),
    ],
)
def test_a_list_that_cannot_be_judged_has_its_true_cause_once(start, prepare, cause):
    for text in start(prepare=prepare).open_both_pages():
        assert "SLO not measured" in text
        assert text.count(cause) == 1
        assert "has not listed the workers' pods" not in text
        assert "WRONGTYPE" not in text


@BOTH_PAGES
def test_a_list_of_equal_items_gives_the_true_reason_for_an_unknown_wait(start, place):
    workers = start()
    for _ in range(3):
        workers.redis.rpush(LIST, "same", "same")
        workers.clock.advance(INTERVAL_SECONDS)
    status = workers.open(place).partition("SLO not measured")[2].partition(". ")[0]
    assert "6 waiting, for an unknown time" in status
    assert "Kubernetes" not in status


@BOTH_PAGES
def test_a_failed_broker_is_reported_once_with_a_next_step(start, place):
    text = start(url=f"redis://127.0.0.1:{free_port()}/0").open(place)
    assert text.count("cannot read the Redis list tasks") == 1
    assert "; check " in text.partition("Backlog unreadable:")[2]
    assert "backlog: backlog" not in text


@BOTH_PAGES
@pytest.mark.parametrize("ticks", [1, 6], ids=["met", "violated"])
def test_workers_have_neither_weights_nor_requests_nor_a_repeated_note(start, place, ticks):
    workers = start()
    workers.add_tasks(ticks)
    text = workers.open(place)
    assert "weights" not in text
    assert "requests" not in text
    assert text.count("HPA is not known") == 1


def test_a_verdict_ages_while_the_controller_is_unreachable(start):
    workers = start()
    workers.add_tasks(1)
    assert "The SLO is met" in workers.open(KEY)
    workers.browser.evaluate("{ const now = Date.now(); window.passedMs = 0; Date.now = () => now + passedMs; }")
    workers.refresh()
    workers.server.stop()

    assert "The SLO was met 5 s ago" in workers.refresh("passedMs = 5e3")
    assert "unreachable since" in workers.text()
    assert "The SLO was met 60 min ago" in workers.refresh("passedMs = 3600e3; location.hash = '#/'")
