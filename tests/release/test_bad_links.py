"""`serve` survives an ordinary bad link, and notices a dead one. The timers are those of the kernel's TCP."""

import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from trimtab_gateway.envoy_config.retransmissions import can_limit_retransmissions

pytestmark = pytest.mark.timeout(300)

SCRIPT = Path(__file__).with_name("bad_links.py")
ROOT = Path(__file__).parents[2]
SERVERS_BY_SCENE = {
    "lost_packet": 2,
    "short_break": 1,
    "vanished_server": 1,
    "vanished_client": 1,
    "vanished_idle_client": 1,
    "paused_client": 1,
}
DEAD_PEER_SECONDS = 75


def play(scene):
    command = [sys.executable, SCRIPT, scene, str(SERVERS_BY_SCENE[scene])]
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    return subprocess.run(command, env=environment, cwd=ROOT, capture_output=True, text=True, timeout=240, check=False)


@pytest.fixture(scope="module")
def result_of():
    """Play all scenes at once, since they mostly wait."""
    with ThreadPoolExecutor(len(SERVERS_BY_SCENE)) as pool:
        runs = dict(zip(SERVERS_BY_SCENE, pool.map(play, SERVERS_BY_SCENE), strict=True))

    def result_of(scene):
        assert runs[scene].returncode == 0, runs[scene].stderr
        report = json.loads(runs[scene].stdout)
        if "unavailable" in report:
            pytest.skip(report["unavailable"])
        return report["result"]

    return result_of


def test_a_lost_packet_sends_no_poll_to_another_server(result_of):
    assert result_of("lost_packet") == [200] * 4


def test_a_render_survives_a_break_of_30_seconds(result_of):
    assert result_of("short_break") == 200


@pytest.mark.parametrize(
    ("scene", "status"), [("vanished_server", 503), ("vanished_client", 200), ("vanished_idle_client", 200)]
)
def test_a_vanished_peer_frees_its_slot(result_of, scene, status):
    if scene == "vanished_client" and not can_limit_retransmissions():
        pytest.skip("giving up unacknowledged data this soon needs Linux 6.15")
    answered, seconds = result_of(scene)
    assert answered == status
    assert seconds < DEAD_PEER_SECONDS


def test_a_client_that_only_pauses_gets_its_whole_stream(result_of):
    assert result_of("paused_client") == 400
