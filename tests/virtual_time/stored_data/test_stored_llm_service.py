"""A controller continues from what the releases since 2843da6 stored for an LLM service.

The files in each release's folder were written by that release and must never be regenerated.

- `redis.json`: the keys that a controller and a gateway left after 60 requests to the two servers of `default/llm`.
- `envoy.yaml`: the configuration that users may have copied. `test_gateway_upgrade.py` runs the picker behind it.
- `permits.lua`: the gateways' admission script. `test_admission_script.py` runs it beside today's.
- `state.json`: the controller's state after two hours on the scaling benchmark's `cache` servers. It ends at
  24 requests/s, with a measured capacity. Those since 50e483d6 belong to `test_stored_slots.py`.
"""

import json
from collections import deque
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
from support import stored_data
from support.socket_timeouts import SocketTimeouts
from support.stored_data import restore_dump, tick_without_metrics

from lab.clock import VirtualClock
from lab.simulations.scaling.profiles import PROFILES
from lab.simulations.scaling.scalers import Trimtab
from lab.simulations.scaling.service import simulate_scaling
from lab.simulations.scaling.traces import Trace
from trimtab.contract import Admission, Keys, parse_ranking
from trimtab_controller.clients.state_codec import decode_state
from trimtab_controller.hpa_model.replica_calculator import AverageValue
from trimtab_controller.observe.admission import FIELDS, parse_admission_counters

KEYS = Keys("default/llm")
PROFILE = PROFILES["cache"]
RPS = 24.0


@dataclass(frozen=True)
class Release:
    """A release, with the values that its files are known to hold."""

    commit: str
    ranking_seq: int
    ports: tuple[int, int]
    replicas: int | None = None
    max_limit: int | None = None

    @property
    def folder(self) -> Path:
        return stored_data.FOLDER / self.commit

    def read(self, name: str) -> str:
        return (self.folder / name).read_text()


RELEASES = (
    Release("2843da6", ranking_seq=24, ports=(15759, 15760), replicas=9),
    Release("0ed1141a", ranking_seq=80, ports=(15968, 15969), replicas=8),
    Release("7c6d0f69", ranking_seq=54, ports=(18525, 18526), replicas=8),
    Release("50e483d6", ranking_seq=3, ports=(19207, 19208)),
    Release("68575361", ranking_seq=2, ports=(14942, 14943)),
    Release("961051fb", ranking_seq=2, ports=(16102, 16103)),
    Release("dcabd539", ranking_seq=2, ports=(16388, 16389)),
    Release("666efbb1", ranking_seq=2, ports=(12051, 12052)),
    Release("5e02003a", ranking_seq=2, ports=(15748, 15749), max_limit=4),
    Release("8cce4c37", ranking_seq=2, ports=(12366, 12367), max_limit=4),
    Release("e33abd55", ranking_seq=2, ports=(15877, 15878), max_limit=4),
)


@pytest.fixture(params=RELEASES, ids=lambda release: release.commit)
def release(request):
    return request.param


@pytest.fixture
def dump(release):
    return json.loads(release.read("redis.json"))


@pytest.fixture
def clock(dump):
    return VirtualClock(dump["at"])


@pytest.fixture
def redis(release, virtual_redis, clock, monkeypatch):
    """A client of a Redis that holds the recorded keys, at the time when they were recorded."""
    SocketTimeouts(clock, monkeypatch)
    with virtual_redis.client() as client:
        restore_dump(client, release.read("redis.json"))
        yield client


def stored_ranking(dump):
    return parse_ranking(dump["keys"][KEYS.ranking]["value"])


def servers(ranking):
    return [(row.endpoint, row.weight, row.cache_tokens) for row in ranking.endpoints]


def test_stored_ranking_is_parsed_with_both_token_targets(release, dump):
    ranking = stored_ranking(dump)
    assert (ranking.seq, ranking.limit, ranking.llm, ranking.prefix_aware) == (release.ranking_seq, 4, True, True)
    assert ranking.admission == Admission(
        first_token_seconds=2.0,
        inter_token_seconds=0.1,
        max_wait_seconds=1.0,
        queue="model_requests",
        max_limit=release.max_limit,
    )
    assert servers(ranking) == [(f"http://127.0.0.1:{port}", 0.5, 499968) for port in release.ports]


def test_stored_admission_counters_are_read(dump, redis):
    counters = parse_admission_counters(redis.hmget(KEYS.admission_counters, FIELDS), dump["at"])
    assert (counters.arrived, counters.admitted, counters.refused, counters.in_flight) == (60, 60, 0, 1)


def test_a_new_controller_keeps_the_servers_limit_admission_settings_and_models(
    release, dump, redis, virtual_redis, clock
):
    models = redis.get(KEYS.models)
    tick_without_metrics(release.folder / "policies", virtual_redis.url, clock)

    before = stored_ranking(dump)
    after = parse_ranking(redis.get(KEYS.ranking))
    completed = replace(before.admission, max_limit=4)  # which those releases did not publish
    assert (after.seq, after.limit, after.admission) == (before.seq + 1, before.limit, completed)
    assert servers(after) == servers(before)
    assert redis.get(KEYS.models) == models


class UpgradedController(Trimtab):
    """Holds the fleet until the time of the stored state, and then decides from that state."""

    def __init__(self, release):
        text = release.read("state.json")
        document = json.loads(text)
        self.stored = document["memory"]
        self._replicas = release.replicas
        max_replicas = self.stored["replicas"]["hpa_max"]
        super().__init__(PROFILE, edit_spec=lambda spec: spec["scaling"].update(maxReplicas=max_replicas))
        self._hpa = replace(self._hpa, min_replicas=release.replicas, max_replicas=max_replicas)
        self._state = decode_state(text, document["policy"], self.stored["at"])
        assert self._state is not None, "the whole state was dropped"
        self.running = []
        self.desired = []

    def __call__(self, observation):
        if observation.at == self.stored["at"]:
            match_stored_pods(observation.pods, self.stored)
        if observation.at <= self.stored["at"]:
            return self._replicas, self._replicas, AverageValue(1000), 1000 * self._replicas
        decision = super().__call__(observation)
        self.running.append(len(observation.pods))
        self.desired.append(self.desired_replicas)
        return decision


def match_stored_pods(pods, stored):
    """Give the pods the names and lifetime counters of the stored ones, which saves simulating two hours of load."""
    for pod, (name, arrived) in zip(pods, stored["replicas"]["arrivals"]["counted"].items(), strict=True):
        last = pod.scrapes[-1]
        earlier_requests = int(arrived) - (last.finished + last.running + last.waiting)
        pod.name = name
        pod.server.finished += earlier_requests
        pod.scrapes = deque(replace(scrape, finished=scrape.finished + earlier_requests) for scrape in pod.scrapes)


@pytest.mark.parametrize(
    ("commit", "removed"),
    [("0ed1141a", {".memory.replicas.capacity.proven", ".memory.replicas.load.utilisation"}), ("7c6d0f69", set())],
    ids=["0ed1141a", "7c6d0f69"],
)
def test_a_measured_capacity_and_every_other_field_of_a_stored_state_are_kept(commit, removed):
    text = (stored_data.FOLDER / commit / "state.json").read_text()
    assert stored_data.changed_paths(text) == removed


@pytest.mark.slow
@pytest.mark.parametrize("release", [each for each in RELEASES if each.replicas], ids=lambda release: release.commit)
def test_a_steady_fleet_neither_drops_nor_spikes_in_the_ten_minutes_after_an_upgrade(release):
    controller = UpgradedController(release)
    upgraded_at = controller.stored["at"]
    load_from = upgraded_at - 300  # fills the rate windows
    trace = Trace("steady", [0, load_from - 1, load_from, upgraded_at + 600], [0, 0, RPS, RPS])
    simulate_scaling(trace, PROFILE, controller, initial_replicas=release.replicas)

    within_one_replica = {release.replicas - 1, release.replicas, release.replicas + 1}
    first_three_minutes = controller.running[:12]
    assert set(first_three_minutes) == {release.replicas}, controller.reasons
    assert set(controller.running) <= within_one_replica, controller.reasons
    assert set(controller.desired) <= within_one_replica
