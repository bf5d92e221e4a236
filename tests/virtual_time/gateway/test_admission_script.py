"""The script through which gateways share permits, on a real Redis in virtual time."""

import json

import pytest
import redis

from trimtab.contract import Keys
from trimtab_gateway.admission.exchange import SCRIPT

KEYS = Keys("models/web")
QUEUE = KEYS.queue("jobs")
SLOT = ""
SERVER = "http://10.0.0.1:8000"


@pytest.fixture
def client(virtual_redis):
    with redis.Redis.from_url(virtual_redis.url, decode_responses=True) as client:
        client.set(KEYS.limit, 2)
        yield client


def ask(client, gateway, *claims, held=None, stalled=(), fallback_limit=0):
    """Run a round with claims of (resource, weight, ms waited[, ms booked, yields]), and return the script's reply."""
    row = {
        "held": held or {},
        "claims": [(resource, weight, -waited_ms, *booking) for resource, weight, waited_ms, *booking in claims],
        "stalled": stalled,
        "waiting": len(claims),
        "in_flight": 0,
        "counts": {},
    }
    return client.eval(SCRIPT, 1, KEYS.admission, gateway, json.dumps(row), 1, fallback_limit, QUEUE.prefix)


def granted(*arguments, **options):
    return ask(*arguments, **options)[0]


@pytest.mark.parametrize(("resource", "weight"), [(SLOT, 1), (SERVER, 0.5)], ids=["slots", "prefill"])
def test_a_freed_permit_goes_to_the_gateway_whose_request_ranks_first(client, resource, weight):
    assert granted(client, "a", *[(resource, weight, 0)] * 3) == "110"
    assert granted(client, "b", (resource, weight, 500)) == "0"
    assert granted(client, "a", (resource, weight, 100), held={resource: weight}) == "0"
    assert granted(client, "b", (resource, weight, 500)) == "1"


def test_a_dead_gateway_loses_first_its_precedence_and_then_its_permits(client, clock):
    assert granted(client, "dead", (SLOT, 1, 0)) == "1"
    assert granted(client, "a", (SLOT, 1, 0)) == "1"
    assert granted(client, "dead", (SLOT, 1, 9000), held={SLOT: 1}) == "0"
    assert granted(client, "a", (SLOT, 1, 0)) == "0"
    clock.advance(0.3)
    assert granted(client, "a", (SLOT, 1, 0), (SLOT, 1, 0)) == "10"
    clock.advance(2.75)
    assert granted(client, "a", (SLOT, 1, 0), held={SLOT: 1}) == "1"


def test_a_backlog_without_workers_blocks_one_slot(client):
    client.set(KEYS.limit, 10)
    client.zadd(QUEUE.waiting, {"job": 1})
    assert granted(client, "a", *[(SLOT, 1, 0)] * 10).count("1") == 9


@pytest.mark.parametrize(
    ("published", "fallback_limit", "count"),
    [(0, 3, 0), (None, 3, 3), (None, 0, 5)],
    ids=["no server is ready", "expired", "never published"],
)
def test_the_published_limit_applies_and_then_the_last_known_one(client, published, fallback_limit, count):
    client.delete(KEYS.limit)
    if published is not None:
        client.set(KEYS.limit, published)
    assert granted(client, "a", *[(SLOT, 1, 0)] * 5, fallback_limit=fallback_limit).count("1") == count


def test_gateways_learn_their_share_and_each_others_stalled_servers_and_permits(client):
    client.set(KEYS.limit, 9)
    ask(client, "a", stalled=[SERVER], held={SERVER: 1})
    _, share, stalled, held, *_ = ask(client, "b")
    assert (share, stalled, json.loads(held)) == (4, [SERVER], {SERVER: 1})


def test_a_yielding_request_waits_until_another_gateways_booking_has_ended(client, clock):
    assert granted(client, "a", (SERVER, 0.1, 0, 2000, False)) == "1"
    assert granted(client, "b", (SERVER, 0.1, 0, 500, True), (SERVER, 0.1, 0, 0, False)) == "01"
    clock.advance(2.0)
    assert granted(client, "b", *[(SERVER, 0.1, 0, 500, True)] * 2) == "10"


@pytest.mark.parametrize("row", ["", "[]", '{"at": "x"}', '{"at": 1e400, "held": 3}'])
def test_a_malformed_row_is_deleted_and_blocks_nobody(client, row):
    client.hset(KEYS.admission, "other", row)
    assert granted(client, "a", (SLOT, 1, 0)) == "1"
    assert client.hkeys(KEYS.admission) == ["a"]
