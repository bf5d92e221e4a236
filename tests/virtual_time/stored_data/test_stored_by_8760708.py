"""Everything that the release 8760708 stored for an LLM service is still read in full.

The files in `8760708/` were written by that release and must never be regenerated.

- `redis.json`: the keys that a controller and a gateway left after 60 requests to the two servers of `default/llm`.
- `envoy.yaml`: the configuration that users may have copied. `test_gateway_upgrade.py` runs the picker behind it.
"""

import json
from dataclasses import replace

import pytest
from support import stored_data
from support.socket_timeouts import SocketTimeouts
from support.stored_data import leaves, restore_dump, tick_without_metrics, unmigrated_leaves

from lab.clock import VirtualClock
from trimtab.contract import Admission, Keys, parse_ranking
from trimtab_controller.clients.state_codec import decode_state, encode_state
from trimtab_controller.model.snapshot import AdmissionCounters
from trimtab_controller.observe.admission import FIELDS, parse_admission_counters

FOLDER = stored_data.FOLDER / "8760708"
DUMP_TEXT = (FOLDER / "redis.json").read_text()
DUMP = json.loads(DUMP_TEXT)
POLICY = "default/llm"
KEYS = Keys(POLICY)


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


def stored(key):
    return DUMP["keys"][key]["value"]


def test_stored_ranking_is_parsed_with_its_admission_settings_and_cache_sizes():
    ranking = parse_ranking(stored(KEYS.ranking))
    assert (ranking.seq, ranking.limit, ranking.llm, ranking.prefix_aware) == (18, 4, True, True)
    assert ranking.admission == Admission(first_token_seconds=2.0, max_wait_seconds=1.0, queue="model_requests")
    assert [(row.endpoint, row.weight, row.cache_tokens) for row in ranking.endpoints] == [
        ("http://127.0.0.1:43193", 0.5, 499968),
        ("http://127.0.0.1:45993", 0.5, 499968),
    ]


def test_stored_admission_counters_are_read(redis):
    counters = parse_admission_counters(redis.hmget(KEYS.admission_counters, FIELDS), DUMP["at"])
    assert counters == AdmissionCounters(
        since=1798346676.062, arrived=60, admitted=60, refused=0, late=0, waiting=0, in_flight=1
    )


def test_every_unmigrated_field_of_the_stored_state_is_read_and_written_back_under_its_name():
    memory = decode_state(stored(KEYS.state), POLICY, DUMP["at"])
    assert memory is not None, "the whole state was dropped"
    original = unmigrated_leaves(json.loads(stored(KEYS.state)))
    rewritten = leaves(json.loads(encode_state(POLICY, memory)))
    assert {path: rewritten.get(path, "dropped") for path in original} == original


def test_a_new_controller_keeps_the_servers_limit_admission_settings_and_models(redis, virtual_redis, clock):
    tick_without_metrics(FOLDER / "policies", virtual_redis.url, clock)

    before = parse_ranking(stored(KEYS.ranking))
    after = parse_ranking(redis.get(KEYS.ranking))
    completed = replace(before.admission, inter_token_seconds=0.1, max_limit=4)  # which that release did not publish
    assert (after.seq, after.limit, after.admission) == (before.seq + 1, before.limit, completed)
    assert [(row.endpoint, row.weight, row.cache_tokens) for row in after.endpoints] == [
        (row.endpoint, row.weight, row.cache_tokens) for row in before.endpoints
    ]
    assert json.loads(redis.get(KEYS.models)) == json.loads(stored(KEYS.models))
