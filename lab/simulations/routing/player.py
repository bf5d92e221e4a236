"""Plays a scene in virtual time, through the gateway's code or through least-request.

Run as a script, it reads pickled scenes from stdin and prints their scores as JSON. A later release plays its scenes
on this one that way.
"""

import json
import pickle
import sys
from collections import Counter
from collections.abc import Sequence
from statistics import fmean
from typing import NamedTuple

from lab.models.engine.engine_profile import EngineProfile
from lab.simulations.llm_fleets.fleets import Fleet, _Call
from lab.simulations.llm_fleets.results import STALL_SECONDS
from lab.simulations.llm_fleets.workloads import Run, TracePaths, Turn, User, Workload

TTFT_SECONDS = 2.0
PREFILL_SLACK = 2.0
"""A first token may take `TTFT_SECONDS`, plus this multiple of the time to prefill the whole prompt."""
ITL_SECONDS = 0.1


class Scene(NamedTuple):
    """A fleet of equal servers, and the turns of each user."""

    seed: int
    engine: EngineProfile
    servers: int
    seconds: float
    warm_up_seconds: float
    users: Sequence[Sequence[Turn]]


class Score(NamedTuple):
    """The requests after the warm-up. `good` is the share that met the SLO, and did not stall."""

    good: float
    stalled: float
    latency_seconds: float


class GatewayFleet(Fleet):
    """A scene behind one gateway without admission control."""

    def __init__(self, scene: Scene, *, has_readings: bool = True) -> None:
        def generate_users(_: Run) -> list[User]:
            return [iter(turns) for turns in scene.users]

        warm_up_share = scene.warm_up_seconds / scene.seconds
        speeds = (1.0,) * scene.servers
        workload = Workload("random", generate_users, 0.0, scene.seconds, scene.engine, warm_up_share, speeds)
        super().__init__(Run(workload, scene.seed, TracePaths()), has_admission=False, has_readings=has_readings)
        self._scene = scene

    def score(self) -> Score:
        """Play the scene until every request has ended."""
        self.play()
        calls = [call for call in self._calls if call.sent_at >= self._scene.warm_up_seconds]
        return Score(
            good=fmean(map(self._is_good, calls)),
            stalled=fmean(call.request.longest_pause_seconds > STALL_SECONDS for call in calls),
            latency_seconds=fmean(call.ended_at - call.sent_at for call in calls),
        )

    def _is_good(self, call: _Call) -> bool:
        request = call.request
        prefill_seconds = request.input_tokens * self._scene.engine.prefill_token_seconds
        meets_ttft = request.first_token_at - call.sent_at <= TTFT_SECONDS + PREFILL_SLACK * prefill_seconds
        meets_itl = request.finished_at - request.first_token_at <= ITL_SECONDS * request.output_tokens
        return meets_ttft and meets_itl and request.longest_pause_seconds <= STALL_SECONDS


class LeastRequestFleet(GatewayFleet):
    """Sends each request to the server with the fewest in flight. Unlike Envoy by default, it compares all servers."""

    def __init__(self, scene: Scene) -> None:
        super().__init__(scene, has_readings=False)
        self._in_flight: Counter[str] = Counter()

    def _send(self, call: _Call) -> None:
        shuffled = self.random.sample(list(self.engines), len(self.engines))
        address = min(shuffled, key=self._in_flight.__getitem__)
        self._in_flight[address] += 1
        self.submit(call, address, lambda _: None)

    def _finish(self, call: _Call) -> None:
        self._in_flight[call.address] -= 1
        super()._finish(call)


if __name__ == "__main__":
    scenes = pickle.load(sys.stdin.buffer)
    print(json.dumps([GatewayFleet(Scene(*fields)).score() for fields in scenes]))
