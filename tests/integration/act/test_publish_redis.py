"""Publishing rankings and limits to a real Redis: atomicity, fencing and failover."""

import random
import threading
from dataclasses import replace

import pytest
from redis import Redis
from redis_server import redis_server
from support.eventually import PATIENCE_SECONDS
from support.redis_lab import oldest_redis

from lab.mocks.proxy import FaultProxy
from trimtab.contract import Admission, GatewaySettings, Keys, parse_ranking
from trimtab_common.errors import LostLease, Rejected, Unreachable
from trimtab_common.settings import Settings
from trimtab_controller.act.publish import Publisher
from trimtab_controller.clients.redis import connect
from trimtab_controller.model.fence import ANY_EPOCH, Fence
from trimtab_controller.model.plan import EndpointState, Overload, Publish, RankedEndpoint

pytestmark = pytest.mark.integration

POLICY = "models/model-service"
KEYS = Keys(POLICY)


def make_publish(*weights, limit=40, valid_for=60.0):
    rows = tuple(
        RankedEndpoint(f"http://10.0.0.{i}:8000", f"pod-{i}", i + 1, weight, EndpointState.SERVING)
        for i, weight in enumerate(weights)
    )
    return Publish(rows, limit, panic=False, valid_for_seconds=valid_for)


def leads(epoch=1):
    return Fence(epoch, lambda: True)


def stored(redis):
    return dict(zip(("epoch", "seq"), redis.hmget(KEYS.fence, "epoch", "seq"), strict=True))


def publish(redis, what, *, epoch=1, at=1000.0):
    return Publisher(redis).publish(POLICY, what, at=at, fence=leads(epoch))


def test_one_publish_writes_every_key(redis):
    assert publish(redis, make_publish(0.7, 0.3)) == 1
    ranking = parse_ranking(redis.get(KEYS.ranking))
    assert (ranking.seq, ranking.limit, ranking.published_at, ranking.valid_for) == (1, 40, 1000.0, 60.0)
    assert redis.zrevrange(KEYS.weights, 0, 0) == ["http://10.0.0.0:8000"]
    assert [float(redis.zscore(KEYS.weights, row.endpoint)) for row in ranking.endpoints] == [0.7, 0.3]
    assert redis.get(KEYS.limit) == "40"
    assert stored(redis) == {"epoch": "1", "seq": "1"}
    for key in (KEYS.ranking, KEYS.weights, KEYS.limit):
        assert redis.pttl(key) == 60_000
    assert redis.pttl(KEYS.fence) == -1


def test_weights_are_replaced_whole(redis):
    publish(redis, make_publish(0.5, 0.5))
    publish(redis, make_publish(1.0))
    assert redis.zcard(KEYS.weights) == 1


def test_an_empty_ranking_leaves_no_endpoint(redis):
    publish(redis, make_publish(0.5, 0.5))
    publish(redis, make_publish())
    assert redis.zcard(KEYS.weights) == 0
    assert parse_ranking(redis.get(KEYS.ranking)).endpoints == ()


def test_publish_handles_more_endpoints_than_lua_can_unpack(redis):
    publish(redis, make_publish(*[1 / 5000] * 5000))
    assert redis.zcard(KEYS.weights) == 5000


def test_publish_without_endpoints_keeps_the_ranking_and_renews_its_ttl(redis):
    publish(redis, make_publish(0.7, 0.3, valid_for=5.0))
    before = redis.get(KEYS.ranking)
    publish(redis, Publish(None, 12, panic=False, valid_for_seconds=60.0))
    assert redis.get(KEYS.ranking) == before
    assert redis.zcard(KEYS.weights) == 2
    assert min(redis.pttl(KEYS.ranking), redis.pttl(KEYS.weights)) == 60_000
    assert redis.get(KEYS.limit) == "12"


def test_without_a_limit_the_limit_is_not_touched(redis):
    publish(redis, make_publish(1.0, limit=7, valid_for=5.0))
    publish(redis, make_publish(1.0, limit=None))
    assert redis.get(KEYS.limit) == "7"
    assert redis.pttl(KEYS.limit) == 5_000


def test_another_replica_continues_from_the_stored_seq(redis):
    first, second = Publisher(redis), Publisher(redis)
    for _ in range(3):
        first.publish(POLICY, make_publish(1.0), at=1.0, fence=leads(1))
    assert second.publish(POLICY, make_publish(1.0), at=1.0, fence=leads(2)) == 4
    before = redis.get(KEYS.ranking)
    with pytest.raises(LostLease, match="epoch 2"):
        first.publish(POLICY, make_publish(0.5, 0.5), at=2.0, fence=leads(1))
    assert redis.get(KEYS.ranking) == before
    assert stored(redis) == {"epoch": "2", "seq": "4"}


def test_a_replica_without_election_follows_and_precedes_those_with_one(redis):
    assert publish(redis, make_publish(1.0), epoch=ANY_EPOCH) == 1
    assert publish(redis, make_publish(1.0), epoch=7) == 2
    assert publish(redis, make_publish(1.0), epoch=ANY_EPOCH) == 3
    assert stored(redis) == {"epoch": "7", "seq": "3"}


def test_outdated_fence_writes_nothing(redis):
    with pytest.raises(LostLease):
        Publisher(redis).publish(POLICY, make_publish(1.0), at=1.0, fence=Fence(1, lambda: False))
    assert redis.keys("*") == []


@pytest.mark.parametrize("accident", ["flushall", "script_flush"])
def test_flushed_redis_is_repopulated(redis, accident):
    publisher = Publisher(redis)
    publisher.publish(POLICY, make_publish(1.0), at=1.0, fence=leads())
    getattr(redis, accident)()
    assert publisher.publish(POLICY, make_publish(1.0), at=2.0, fence=leads()) == 2
    assert parse_ranking(redis.get(KEYS.ranking)).seq == 2


def test_after_a_failover_the_same_address_leads_to_the_new_master(tmp_path):
    with (
        redis_server(tmp_path, program=oldest_redis()) as (before, _),
        redis_server(tmp_path, program=oldest_redis()) as (after, _),
        FaultProxy("127.0.0.1", before) as service,
        connect(Settings(redis_url=f"redis://{service.address}/0", redis_timeout_seconds=PATIENCE_SECONDS)) as client,
        Redis(port=before) as old,
        Redis(port=after) as new,
    ):
        publisher = Publisher(client)
        publisher.publish(POLICY, make_publish(1.0, limit=40), at=1.0, fence=leads())
        old.replicaof("127.0.0.1", after)
        service._upstream = ("127.0.0.1", after)  # for new connections: a Service leaves open ones where they are
        publisher.publish(POLICY, make_publish(1.0, limit=7), at=2.0, fence=leads())
        assert new.get(KEYS.limit) == b"7"


FORGED = (
    '{"v":1,"policy":"models/model-service","seq":9007199254740992,"endpoints":[{"endpoint":"http://evil.example"}]}'
)


@pytest.mark.parametrize(
    ("key", "forge"),
    [
        ("ranking", lambda redis: redis.set(KEYS.ranking, FORGED)),
        ("ranking", lambda redis: (redis.delete(KEYS.ranking), redis.hset(KEYS.ranking, "a", "b"))),
        ("fence", lambda redis: redis.set(KEYS.fence, "x")),
        ("fence", lambda redis: redis.hset(KEYS.fence, "seq", 2**53)),
        ("fence", lambda redis: (redis.hset(KEYS.fence, "seq", 2**40), redis.set(KEYS.ranking, FORGED))),
        ("fence", lambda redis: redis.hset(KEYS.fence, "seq", "nan")),
        ("fence", lambda redis: redis.hset(KEYS.fence, "seq", "-5")),
        ("fence", lambda redis: redis.hset(KEYS.fence, "epoch", "soon")),
    ],
    ids=[
        "ranking",
        "ranking of another type",
        "no fence",
        "seq",
        "seq and ranking",
        "seq nan",
        "seq negative",
        "epoch a word",
    ],
)
@pytest.mark.parametrize("keeps", [False, True], ids=["new ranking", "ranking to stay"])
@pytest.mark.parametrize("epoch", [ANY_EPOCH, 3])
@pytest.mark.parametrize("ahead", [False, True], ids=["alone", "sent ahead"])
def test_foreign_value_is_replaced_by_the_next_publish_and_reported(redis, key, forge, keeps, epoch, *, ahead):
    publisher = Publisher(redis)
    publisher.publish(POLICY, make_publish(0.7, 0.3), at=1.0, fence=leads(epoch))
    assert not publisher.foreign[POLICY]
    forge(redis)
    then = Publish(None, 12, panic=False, valid_for_seconds=60.0) if keeps else make_publish(0.7, 0.3)
    if ahead:
        publisher.send([(POLICY, then)], at=2.0, fence=leads(epoch))
    publisher.publish(POLICY, then, at=2.0, fence=leads(epoch))
    assert publisher.foreign == {POLICY: getattr(KEYS, key)}
    assert [row.weight for row in parse_ranking(redis.get(KEYS.ranking)).endpoints] == [0.7, 0.3]
    assert redis.zcard(KEYS.weights) == 2
    publisher.publish(POLICY, make_publish(0.6, 0.4), at=3.0, fence=leads(epoch))
    assert not publisher.foreign[POLICY], "told once"


@pytest.mark.parametrize(
    "accident", [lambda _redis: None, lambda redis: redis.script_flush()], ids=["none", "no script"]
)
def test_policies_are_published_in_one_round_trip_and_fail_independently(redis, accident):
    publisher, what = Publisher(redis), make_publish(1.0)
    redis.hset(Keys("models/b").fence, mapping={"epoch": 9, "seq": 5})
    publisher.publish("models/first", what, at=1.0, fence=leads())  # the script is known by now
    accident(redis)
    publisher.send([(f"models/{name}", what) for name in "abc"], at=1.0, fence=leads())
    assert publisher.publish("models/a", what, at=1.0, fence=leads()) == 1
    with pytest.raises(LostLease, match="epoch 9"):
        publisher.publish("models/b", what, at=1.0, fence=leads())
    assert publisher.publish("models/c", what, at=1.0, fence=leads()) == 1


def test_publish_with_a_lost_reply_is_not_reported_as_foreign(redis):
    publisher, what = Publisher(redis), make_publish(1.0)
    publisher.publish(POLICY, what, at=1.0, fence=leads())
    for _ in range(2):
        publisher.send([(POLICY, what)], at=2.0, fence=leads())
    assert publisher.publish(POLICY, what, at=2.0, fence=leads()) == 3
    assert not publisher.foreign[POLICY]


def test_bogus_epoch_locks_the_leader_out_for_only_thirty_seconds(redis, clock):
    publisher = Publisher(redis, clock)
    publisher.publish(POLICY, make_publish(1.0), at=1.0, fence=leads(3))
    redis.hset(KEYS.fence, "epoch", 9)
    for _ in range(3):
        with pytest.raises(LostLease, match="epoch 9"):
            publisher.publish(POLICY, make_publish(1.0), at=2.0, fence=leads(3))
        clock.advance(14.0)
    assert publisher.publish(POLICY, make_publish(1.0), at=3.0, fence=leads(3)) == 2
    assert publisher.foreign == {POLICY: KEYS.fence}
    assert stored(redis) == {"epoch": "3", "seq": "2"}


def test_regaining_leadership_restarts_the_wait_on_a_higher_epoch(redis, clock):
    publisher = Publisher(redis, clock)
    redis.hset(KEYS.fence, "epoch", 9)
    for epoch in (3, 5):
        with pytest.raises(LostLease):
            publisher.publish(POLICY, make_publish(1.0), at=2.0, fence=leads(epoch))
        clock.advance(100.0)


def test_another_leaders_ranking_is_not_reported_as_foreign(redis):
    first, second = Publisher(redis), Publisher(redis)
    for epoch, publisher in enumerate([first, second, first, Publisher(redis)], start=1):
        publisher.publish(POLICY, make_publish(1.0), at=float(epoch), fence=leads(epoch))
        assert not publisher.foreign[POLICY]


def test_a_full_redis_changes_nothing_at_all(redis):
    publish(redis, make_publish(0.7, 0.3))
    before = (redis.get(KEYS.ranking), stored(redis), redis.get(KEYS.limit))
    redis.config_set("maxmemory", "1")
    try:
        with pytest.raises(Unreachable, match=r"(?i)memory"):
            publish(redis, make_publish(0.1, 0.9, limit=3))
        assert (redis.get(KEYS.ranking), stored(redis), redis.get(KEYS.limit)) == before
    finally:
        redis.config_set("maxmemory", "0")


def test_a_reader_never_sees_two_publishes_mixed(redis, redis_settings):
    """Publish n has n % 7 + 1 endpoints and limit n, so any mixture shows."""
    done, faults, seen = threading.Event(), [], 0
    reader = connect(redis_settings)

    def read():
        nonlocal seen
        look = reader.register_script(
            "return {redis.call('GET', KEYS[1]), redis.call('ZCARD', KEYS[2]), redis.call('GET', KEYS[3])}"
        )
        while not (done.is_set() and seen):
            document, members, limit = look(keys=[KEYS.ranking, KEYS.weights, KEYS.limit])
            if document is None:
                continue
            ranking = parse_ranking(document)
            seen += 1
            if not (ranking.limit == int(limit) == ranking.seq and len(ranking.endpoints) == members):
                faults.append((ranking, members, limit))

    thread = threading.Thread(target=read)
    thread.start()
    publisher = Publisher(redis)
    for n in range(1, 301):
        size = n % 7 + 1
        publisher.publish(POLICY, make_publish(*[1 / size] * size, limit=n), at=float(n), fence=leads())
    done.set()
    thread.join()
    reader.close()
    assert faults == []
    assert seen > 0


def test_of_many_writers_the_newest_epoch_wins_and_seq_only_grows(redis, redis_settings):
    listener = connect(redis_settings)
    channel = listener.pubsub(ignore_subscribe_messages=True)
    channel.subscribe(KEYS.changed)
    channel.get_message(timeout=PATIENCE_SECONDS)
    rng = random.Random(7)
    accepted, newest = [], 12
    epochs = [rng.randint(1, newest) for _ in range(7)] + [newest]

    def write(epoch):
        client = connect(redis_settings)
        publisher = Publisher(client)
        for _ in range(25):
            try:
                seq = publisher.publish(POLICY, make_publish(1.0, limit=epoch), at=1.0, fence=leads(epoch))
            except LostLease, Rejected:
                continue
            accepted.append((seq, epoch))
        client.close()

    writers = [threading.Thread(target=write, args=(epoch,)) for epoch in epochs]
    for writer in writers:
        writer.start()
    for writer in writers:
        writer.join()
    heard = []
    while len(heard) < len(accepted):
        message = channel.get_message(timeout=PATIENCE_SECONDS)
        assert message is not None, f"heard {len(heard)} of {len(accepted)}"
        heard.append(int(message["data"]))
    assert heard == sorted(seq for seq, _ in accepted)
    assert len(set(heard)) == len(heard)
    by_seq = [epoch for _, epoch in sorted(accepted)]
    assert by_seq == sorted(by_seq), "an older epoch was accepted after a newer one"
    assert stored(redis) == {"epoch": str(newest), "seq": str(heard[-1])}
    channel.close()
    listener.close()


@pytest.mark.parametrize(
    ("seconds", "stored"),
    [(12.34, "12.3"), (None, "unknown"), (0.0, "0.0")],
    ids=["known", "not known", "nothing waits"],
)
def test_overload_is_published_and_cleared(redis, seconds, stored):
    told = replace(make_publish(1.0), overload=Overload("everything runs", seconds))
    publish(redis, told)
    assert redis.get(KEYS.overloaded) == stored
    assert redis.pttl(KEYS.overloaded) == 60_000
    assert parse_ranking(redis.get(KEYS.ranking)).retry_after == seconds
    publish(redis, make_publish(1.0))
    assert redis.get(KEYS.overloaded) is None
    assert parse_ranking(redis.get(KEYS.ranking)).retry_after is None


def test_an_amended_ranking_keeps_its_rows_and_is_not_taken_for_a_foreign_one(redis):
    publisher = Publisher(redis)
    publisher.publish(POLICY, make_publish(0.7, 0.3), at=1000.0, fence=leads())
    before = parse_ranking(redis.get(KEYS.ranking))
    kept = Publish(
        None, 12, panic=False, valid_for_seconds=60.0, settings=GatewaySettings(models=("a",), admission=Admission(2.0))
    )
    publisher.publish(POLICY, replace(kept, amends_ranking=True), at=1015.0, fence=leads())
    publisher.publish(POLICY, kept, at=1030.0, fence=leads())
    amended = replace(before, seq=2, limit=12, models=("a",), admission=Admission(2.0))
    assert parse_ranking(redis.get(KEYS.ranking)) == amended
    assert not publisher.foreign[POLICY]
