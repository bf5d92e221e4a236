"""A controller continues from what release 50e483d6 stored for servers with one slot and no metrics.

That release wrote `state.json`, which must never be regenerated. It ends at 13 replicas and 0.2 requests/s, 20 minutes
after a surge to 0.8. A request takes 10 s.
"""

import json
from dataclasses import replace

import yaml
from support import stored_data

from bench.scaling.peers.controller import TrimtabBehindGateway
from bench.scaling.peers.fleet import Fleet
from bench.scaling.peers.scenes import build_scene
from trimtab_controller.clients.state_codec import decode_state

FOLDER = stored_data.FOLDER / "50e483d6"
STATE = (FOLDER / "state.json").read_text()
MEMORY = json.loads(STATE)["memory"]
REPLICAS = 13


class UpgradedController(TrimtabBehindGateway):
    """Holds the fleet until the time of the stored state, and then decides from that state."""

    def __init__(self, scene):
        super().__init__(scene.scene, scene.slots, **yaml.safe_load((FOLDER / "slots/m.yaml").read_text())["spec"])
        self.state = decode_state(STATE, "models/m", MEMORY["at"])
        self._hpa = replace(self._hpa, min_replicas=REPLICAS)
        self.replicas = []

    def __call__(self, fleet):
        if fleet.at == MEMORY["at"]:
            match_stored_fleet(fleet)
        if fleet.at <= MEMORY["at"]:
            return REPLICAS
        self.replicas.append(super().__call__(fleet))
        return self.replicas[-1]


def match_stored_fleet(fleet):
    """Give the fleet the stored pods' names and the gateway's stored totals."""
    for pod, name in zip(fleet.pods, MEMORY["instances"], strict=True):
        pod.name = name
    totals = MEMORY["replicas"]["slots"]["reading"]["totals"]
    fleet.arrived = totals["arrivals"]
    fleet.completed = totals["completions"]
    fleet.on_time = totals["completions"] - totals["late"]
    fleet.busy_seconds = totals["busy_seconds"]


def test_the_servers_and_the_learned_time_of_a_request_are_kept():
    kept = (".memory.instances.", ".memory.replicas.slots.speed.request_seconds")
    assert [path for path in stored_data.changed_paths(STATE) if path.startswith(kept)] == []


def test_the_replicas_continue_from_the_stored_ones_without_a_spike_or_late_requests():
    scene = build_scene(lambda _: 0.2, 10.0, 30.0, startup_seconds=180.0, hours=2.25)
    controller = UpgradedController(scene)
    fleet = Fleet(scene).run(controller)

    assert controller.replicas[0] == max(controller.replicas) == REPLICAS
    assert fleet.completed - fleet.on_time == MEMORY["replicas"]["slots"]["reading"]["totals"]["late"]
