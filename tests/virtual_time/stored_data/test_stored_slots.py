"""A controller continues from what the releases since 50e483d6 stored for servers with one slot and no metrics.

Each release wrote its `state.json`, which must never be regenerated. It ends at 0.2 requests/s, 20 minutes after a
surge to 0.8. A request takes 10 s.
"""

import json
from dataclasses import replace

import pytest
import yaml
from support import stored_data

from lab.simulations.scaling.peers.controller import TrimtabBehindGateway
from lab.simulations.scaling.peers.fleet import Fleet
from lab.simulations.scaling.peers.scenes import build_scene
from trimtab_controller.clients.state_codec import decode_state

STORED_REPLICAS = {
    "50e483d6": 13,
    "68575361": 12,
    "961051fb": 12,
    "dcabd539": 12,
    "666efbb1": 12,
    "5e02003a": 12,
    "8cce4c37": 12,
    "e33abd55": 12,
}

pytestmark = pytest.mark.parametrize("commit", STORED_REPLICAS)


class UpgradedController(TrimtabBehindGateway):
    """Holds the fleet until the time of the stored state, and then decides from that state."""

    def __init__(self, scene, commit):
        folder = stored_data.FOLDER / commit
        super().__init__(scene.scene, scene.slots, **yaml.safe_load((folder / "slots/m.yaml").read_text())["spec"])
        text = (folder / "state.json").read_text()
        self.stored = json.loads(text)["memory"]
        self._stored_replicas = STORED_REPLICAS[commit]
        self.state = decode_state(text, "models/m", self.stored["at"])
        self._hpa = replace(self._hpa, min_replicas=self._stored_replicas)
        self.replicas = []

    def __call__(self, fleet):
        if fleet.at == self.stored["at"]:
            match_stored_fleet(fleet, self.stored)
        if fleet.at <= self.stored["at"]:
            return self._stored_replicas
        self.replicas.append(super().__call__(fleet))
        return self.replicas[-1]


def match_stored_fleet(fleet, stored):
    """Give the fleet the stored pods' names and the gateway's stored totals."""
    for pod, name in zip(fleet.pods, stored["instances"], strict=True):
        pod.name = name
    totals = stored["replicas"]["slots"]["reading"]["totals"]
    fleet.arrived = totals["arrivals"]
    fleet.completed = totals["completions"]
    fleet.on_time = totals["completions"] - totals["late"]
    fleet.busy_seconds = totals["busy_seconds"]


def test_the_servers_and_the_learned_time_of_a_request_are_kept(commit):
    text = (stored_data.FOLDER / commit / "state.json").read_text()
    kept = (".memory.instances.", ".memory.replicas.slots.speed.request_seconds")
    assert [path for path in stored_data.changed_paths(text) if path.startswith(kept)] == []


@pytest.mark.slow(except_for=["e33abd55"])
def test_the_replicas_continue_from_the_stored_ones_without_a_spike_or_late_requests(commit):
    scene = build_scene(lambda _: 0.2, 10.0, 30.0, startup_seconds=180.0, hours=2.25)
    controller = UpgradedController(scene, commit)
    fleet = Fleet(scene).run(controller)

    assert controller.replicas[0] == max(controller.replicas) == STORED_REPLICAS[commit]
    assert fleet.completed - fleet.on_time == controller.stored["replicas"]["slots"]["reading"]["totals"]["late"]
