"""Play a scene with the gateway's real `Batch` and `CallTimes`, and the real `decide()`."""

from dataclasses import replace
from functools import cache, partial
from itertools import islice
from random import Random
from typing import Any

from lab.simulations.scaling.combine.scenes import CombineScene, Input
from lab.simulations.scaling.peers.controller import TrimtabBehindGateway
from lab.simulations.scaling.peers.fleet import Fleet, Pod
from trimtab.contract import DEFAULT_COMBINE_LIMIT
from trimtab_controller.model.snapshot import Known, ServiceSnapshot, known
from trimtab_gateway.combining.batch import Batch
from trimtab_gateway.combining.part import Part, read_part
from trimtab_gateway.profiles.combine_rules import CombineRule
from trimtab_gateway.reporting.call_times import CallTimes
from trimtab_gateway.request.headers import Request

WORD_BYTES = 6
ENVELOPE_BYTES = 30
RULE = CombineRule((), ("input",), "data", True, "", (), frozenset(), ())
SEARCH_DEPTH = 128
"""How far into the queue a request looks for riders."""
TIME_SIGMA = 0.15
"""The standard deviation of the logarithm of a call's time."""


@cache
def _request(words: int) -> Request:
    return Request({":path": "/v1/embeddings"}, has_body=True, body_bytes=ENVELOPE_BYTES + WORD_BYTES * words)


@cache
def _part(words: int) -> Part:
    part = read_part(_request(words), [RULE], b"", b'{"input": "%b"}' % (b"x" * WORD_BYTES * words))
    assert part is not None
    return part


class CombiningFleet(Fleet):
    """Servers with one slot. A request that gets one takes similar waiting requests along, up to `limit` inputs."""

    waiting: Any

    def __init__(self, scene: CombineScene, limit: int) -> None:
        super().__init__((scene.scene, 1, False))
        self._costs = scene.costs
        self._unit_seconds = scene.unit_seconds
        self._limit = limit
        self._noise = Random(f"{scene.scene.seed}:calls")
        self._call_times = CallTimes()
        self.riders = self.open_riders = 0
        self.shareable_seconds = self.response_seconds = 0.0

    def _dispatch(self) -> None:
        while self.waiting and (pod := next((pod for pod in self.ready if not pod.in_flight), None)):
            had_queue = len(self.waiting) > 1
            members = self._take_batch()
            seconds = self._unit_seconds * self._costs.of([member.words for member in members])
            seconds *= self._noise.lognormvariate(0.0, TIME_SIGMA)
            pod.in_flight = 1
            self.running += 1
            self.open_riders += len(members) - 1
            self._schedule(self.at + seconds, partial(self._answer, pod, members, seconds, had_queue=had_queue))

    def _take_batch(self) -> list[Input]:
        members = [self.waiting.popleft()]
        batch = Batch(_part(members[0].words), DEFAULT_COMBINE_LIMIT, self._limit)
        searched = islice(self.waiting, SEARCH_DEPTH)
        similar = ((other, _part(other.words)) for other in searched if other.key == members[0].key)
        members += batch.choose(similar, self._limit)
        for rider in members[1:]:
            self.waiting.remove(rider)
        return members

    def _answer(self, pod: Pod, members: list[Input], seconds: float, *, had_queue: bool) -> None:
        pod.in_flight = 0
        self.running -= 1
        self.open_riders -= len(members) - 1
        if pod in self.stopping:
            self.stopping.remove(pod)
        self.completed += len(members)
        self.completed_seconds += seconds
        self.riders += len(members) - 1
        leader = _request(members[0].words)
        self.shareable_seconds += self._call_times.record(leader, len(members), seconds, had_queue=had_queue)
        for member in members:
            self.response_seconds += self.at - member.at
            self.on_time += self.at - member.at <= self.scene.profile.latency_slo_seconds


class CombiningTrimtab(TrimtabBehindGateway):
    """Also reads the totals of a gateway that combines requests."""

    def observe(self, fleet: Fleet) -> ServiceSnapshot:
        """Return what Kubernetes, Redis and the gateway would report."""
        service = super().observe(fleet)
        traffic = known(service.traffic)
        assert traffic is not None
        assert isinstance(fleet, CombiningFleet)
        totals = replace(
            traffic.totals,
            riders=fleet.riders,
            shareable_seconds=fleet.shareable_seconds,
            response_seconds=fleet.response_seconds,
        )
        return replace(service, traffic=Known(replace(traffic, totals=totals, riders=fleet.open_riders)))


def play(scene: CombineScene, *, combines: bool) -> CombiningFleet:
    """Return the fleet at the end of a scene."""
    fleet = CombiningFleet(scene, DEFAULT_COMBINE_LIMIT if combines else 1)
    inputs: list[Any] = list(scene.inputs())
    fleet.run(CombiningTrimtab(scene.scene, 1, routing={"combine": combines}), inputs)
    return fleet
