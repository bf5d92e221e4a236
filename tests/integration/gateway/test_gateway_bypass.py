"""With the shipped timeouts, only a dead or hung picker is bypassed, and Envoy counts each such request."""

import re
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import requests
import yaml
from integration.gateway.model_fleet import NAMESPACE, Fleet, post
from support.eventually import PATIENCE_SECONDS, eventually

from lab.gateway import ROOT
from trimtab.contract import Admission

pytestmark = pytest.mark.realtime
MONITORING = ROOT / "manifests/components/monitoring"
HANG_SECONDS = 6.0
MARGIN_SECONDS = 2.0
HELD = 3


class Scene:
    """A gateway whose only slot is taken, and which holds `HELD` more requests."""

    def __init__(self, fleet, pool):
        self.fleet, self._pool = fleet, pool
        fleet.gate.clear()
        admission = Admission(max_wait_seconds=10 * PATIENCE_SECONDS, queue="jobs")
        fleet.publish("web", [fleet.server("a")], limit=1, admission=admission)
        self.gateway = fleet.gateway(f"{NAMESPACE}/web", change=self._note_admin_port)
        self.send(1 + HELD)
        fleet.await_waiting(HELD, self.gateway)
        eventually(lambda: fleet.running == 1)

    def _note_admin_port(self, config):
        self._admin_port = config["admin"]["address"]["socket_address"]["port_value"]

    def send(self, count):
        for _ in range(count):
            self._pool.submit(post, self.gateway, "/predict")

    def seconds_until_running(self, count):
        started_at = time.monotonic()
        eventually(lambda: self.fleet.running == count)
        return time.monotonic() - started_at

    def bypassed(self):
        """Scrape Envoy as the PodMonitor does, and return the counter that the alert reads."""
        *_, monitor = yaml.safe_load_all((MONITORING / "podmonitor.yaml").read_text())
        endpoint = monitor["spec"]["podMetricsEndpoints"][-1]
        url = f"http://127.0.0.1:{self._admin_port}{endpoint['path']}"
        text = requests.get(url, endpoint["params"], timeout=PATIENCE_SECONDS).text
        (name,) = re.findall(r"envoy_\w+", (MONITORING / "prometheusrule.yaml").read_text())
        return int(re.search(rf"^{name}{{.*}} (\d+)$", text, re.MULTILINE)[1])


@pytest.fixture
def scene(tmp_path):
    with ThreadPoolExecutor(16) as pool, Fleet(tmp_path) as fleet:
        yield Scene(fleet, pool)


def test_a_picker_that_stalls_for_a_second_delays_requests_and_keeps_the_limit(scene):
    scene.gateway.picker.pause()
    scene.send(2)
    time.sleep(1.0)
    scene.gateway.picker.resume()
    scene.fleet.await_waiting(HELD + 2, scene.gateway)
    assert (scene.fleet.most_running, scene.bypassed()) == (1, 0)


@pytest.mark.parametrize(("fault", "seconds"), [("pause", HANG_SECONDS), ("kill", 0.0)])
def test_a_hung_or_dead_picker_is_bypassed_in_time_and_each_request_is_counted(scene, fault, seconds):
    getattr(scene.gateway.picker, fault)()
    assert scene.seconds_until_running(1 + HELD) < seconds + MARGIN_SECONDS
    scene.send(1)
    assert scene.seconds_until_running(2 + HELD) < MARGIN_SECONDS
    assert scene.bypassed() == 2 + HELD
    scene.gateway.picker.kill()
