"""A controller continues from what the release 2843da6 stored for an LLM service.

The files in `2843da6/` were written by that release and must never be regenerated.

- `redis.json`: the keys that a controller and a gateway left after 60 requests to the two servers of `default/llm`.
- `envoy.yaml`: the configuration that users may have copied. `test_gateway_upgrade.py` runs the picker behind it.
- `state.json`: the state of `models/m` after two hours on the scaling benchmark's `cache` servers. It ends at
  9 replicas for 24 requests/s, with a measured capacity.
"""

import json
from collections import deque
from dataclasses import replace

import pytest
from support import stored_data
from support.socket_timeouts import SocketTimeouts
from support.stored_data import restore_dump, tick_without_metrics

from bench.scaling.profiles import PROFILES
from bench.scaling.scalers import Trimtab
from bench.scaling.service import simulate_scaling
from bench.scaling.traces import Trace
from lab.clock import VirtualClock
from trimtab.contract import Admission, Keys, parse_ranking
from trimtab_controller.clients.state_codec import decode_state
from trimtab_controller.hpa_model.replica_calculator import AverageValue
from trimtab_controller.observe.admission import FIELDS, parse_admission_counters

FOLDER = stored_data.FOLDER / "2843da6"
DUMP_TEXT = (FOLDER / "redis.json").read_text()
DUMP = json.loads(DUMP_TEXT)
KEYS = Keys("default/llm")

STATE_TEXT = (FOLDER / "state.json").read_text()
STATE = json.loads(STATE_TEXT)["memory"]
PROFILE = PROFILES["cache"]
REPLICAS = 9
RPS = 24.0


@pytest.fixture
def clock():
    return VirtualClock(DUMP["at"])


@pytest.fixture
def redis(virtual_redis, clock, monkeypatch):
    """A client of a Redis that holds the recorded keys, at the time when they were recorded."""
    SocketTimeouts(clock, monkeypatch)
    with virtual_redis.client() as client:
        restore_dump(client, DUMP_TEXT)
        yield client


def stored_ranking():
    return parse_ranking(DUMP["keys"][KEYS.ranking]["value"])


def servers(ranking):
    return [(row.endpoint, row.weight, row.cache_tokens) for row in ranking.endpoints]


def test_stored_ranking_is_parsed_with_both_token_targets():
    ranking = stored_ranking()
    assert (ranking.seq, ranking.limit, ranking.llm, ranking.prefix_aware) == (24, 4, True, True)
    assert ranking.admission == Admission(
        first_token_seconds=2.0, inter_token_seconds=0.1, max_wait_seconds=1.0, queue="model_requests"
    )
    assert servers(ranking) == [("http://127.0.0.1:15759", 0.5, 499968), ("http://127.0.0.1:15760", 0.5, 499968)]


def test_stored_admission_counters_are_read(redis):
    counters = parse_admission_counters(redis.hmget(KEYS.admission_counters, FIELDS), DUMP["at"])
    assert (counters.arrived, counters.admitted, counters.refused, counters.in_flight) == (60, 60, 0, 1)


def test_a_new_controller_keeps_the_servers_limit_admission_settings_and_models(redis, virtual_redis, clock):
    models = redis.get(KEYS.models)
    tick_without_metrics(FOLDER / "policies", virtual_redis.url, clock)

    before = stored_ranking()
    after = parse_ranking(redis.get(KEYS.ranking))
    assert (after.seq, after.limit, after.admission) == (before.seq + 1, before.limit, before.admission)
    assert servers(after) == servers(before)
    assert redis.get(KEYS.models) == models


class UpgradedController(Trimtab):
    """Holds the fleet until the time of the stored state, and then decides from that state."""

    def __init__(self):
        max_replicas = STATE["replicas"]["hpa_max"]
        super().__init__(PROFILE, edit_spec=lambda spec: spec["scaling"].update(maxReplicas=max_replicas))
        self._hpa = replace(self._hpa, min_replicas=REPLICAS, max_replicas=max_replicas)
        self._state = decode_state(STATE_TEXT, "models/m", STATE["at"])
        assert self._state is not None, "the whole state was dropped"
        self.running = []
        self.desired = []

    def __call__(self, observation):
        if observation.at == STATE["at"]:
            match_stored_pods(observation.pods)
        if observation.at <= STATE["at"]:
            return REPLICAS, REPLICAS, AverageValue(1000), 1000 * REPLICAS
        decision = super().__call__(observation)
        self.running.append(len(observation.pods))
        self.desired.append(self.desired_replicas)
        return decision


def match_stored_pods(pods):
    """Give the pods the names and lifetime counters of the stored ones, which saves simulating two hours of load."""
    for pod, (name, arrived) in zip(pods, STATE["replicas"]["arrivals"]["counted"].items(), strict=True):
        last = pod.scrapes[-1]
        earlier_requests = int(arrived) - (last.finished + last.running + last.waiting)
        pod.name = name
        pod.server.finished += earlier_requests
        pod.scrapes = deque(replace(scrape, finished=scrape.finished + earlier_requests) for scrape in pod.scrapes)


def test_a_steady_fleet_neither_drops_nor_spikes_in_the_ten_minutes_after_an_upgrade():
    load_from = STATE["at"] - 300  # fills the rate windows
    trace = Trace("steady", [0, load_from - 1, load_from, STATE["at"] + 600], [0, 0, RPS, RPS])
    controller = UpgradedController()
    simulate_scaling(trace, PROFILE, controller, initial_replicas=REPLICAS)

    within_one_replica = {REPLICAS - 1, REPLICAS, REPLICAS + 1}
    first_three_minutes = controller.running[:12]
    assert set(first_three_minutes) == {REPLICAS}, controller.reasons
    assert set(controller.running) <= within_one_replica, controller.reasons
    assert set(controller.desired) <= within_one_replica
