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

    def __init__(self, browser, folder, monkeypatch, stack, backlog):
        self.browser = browser
        self.clock = VirtualClock(1_750_000_000.0)
        self._numbers = itertools.count()
        run_apscheduler_on(self.clock, monkeypatch)
        server = stack.enter_context(RedisServer.start(folder / "redis"))
        self.redis = stack.enter_context(server.client())
        scaling = {"scaleTargetRef": {"name": "workers"}, "minReplicas": 0, "idleAfter": "10m"}
        spec = {"backlog": backlog, "slo": {"latency": "50s"}, "scaling": scaling}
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

    def text(self):
        return " ".join(self.browser.evaluate("document.body.innerText").split())


@pytest.fixture
def start(browser, tmp_path, monkeypatch):
    with contextlib.ExitStack() as stack:
        yield lambda **fields: Workers(browser, tmp_path, monkeypatch, stack, {"list": LIST, **fields})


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
    workers.browser.evaluate(
        "window.fetch = () => Promise.reject(new Error('refused')); const now = Date.now; "
        "Date.now = () => now() + 3600e3; refresh(); null"
    )
    workers.browser.wait_for("document.body.innerText.includes('unreachable since')")
    assert "The SLO was met 60 min ago" in workers.text()
