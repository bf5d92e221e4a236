"""From documents to the table: what is accepted, what is refused, and what stands when nothing more comes."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trimtab.balancer import AsyncBalancer, State
from trimtab.balancer.heartbeat import Heartbeat
from trimtab.balancer.ranking_cache import RankingCache
from trimtab.balancer.selector import Selector
from trimtab.balancer.session import Session
from trimtab.contract import Endpoint, Keys, ranking_document
from trimtab.errors import NoEndpoints

POLICY = "models/m"
NOW = 1_790_000_000.0


def document(seq=1, weights=None, *, policy=POLICY, published_at=NOW, valid_for=60.0):
    rows = [
        Endpoint(name, name, rank, weight, "serving" if weight else "ejected")
        for rank, (name, weight) in enumerate((weights or {"a": 0.7, "b": 0.3, "out": 0.0}).items(), start=1)
    ]
    return ranking_document(
        policy=policy, seq=seq, published_at=published_at, valid_for=valid_for, limit=None, panic=False, endpoints=rows
    )


class World:
    """A feed, and the time."""

    def __init__(self, fallback=()):
        self.now = 5000.0
        self.core = Selector(clock=lambda: self.now)
        self.feed = RankingCache(self.core, POLICY, fallback, last_good_seconds=600.0)
        self.session = Session(self.core, self.feed, Keys(POLICY), share=True)

    def offer(self, text):
        return self.feed.offer(text, NOW + self.now - 5000.0)

    def later(self, seconds):
        self.now += seconds
        try:
            self.core.take().release()  # picks alone must be enough to notice
        except NoEndpoints:
            self.feed.advance(self.now)
        return self.feed.state

    @property
    def weights(self):
        return {e.name: round(e.weight, 3) for e in self.core.table.endpoints}


@pytest.mark.parametrize(
    ("fallback", "published", "after", "state", "weights"),
    [
        pytest.param((), False, 0, State.NONE, {}, id="nothing ever known"),
        pytest.param(("x", "y"), False, 0, State.FALLBACK, {"x": 0.5, "y": 0.5}, id="fallback only"),
        pytest.param(("x", "y"), False, 9e5, State.FALLBACK, {"x": 0.5, "y": 0.5}, id="fallback does not age"),
        pytest.param(("x",), True, 0, State.FRESH, {"a": 0.7, "b": 0.3, "out": 0.0}, id="a ranking replaces it"),
        pytest.param((), True, 59, State.FRESH, {"a": 0.7, "b": 0.3, "out": 0.0}, id="fresh"),
        pytest.param((), True, 61, State.LAST_GOOD, {"a": 0.7, "b": 0.3, "out": 0.0}, id="last good"),
        pytest.param((), True, 599, State.LAST_GOOD, {"a": 0.7, "b": 0.3, "out": 0.0}, id="still last good"),
        pytest.param((), True, 601, State.UNIFORM, {"a": 0.333, "b": 0.333, "out": 0.333}, id="uniform"),
        pytest.param(("x",), True, 9e5, State.UNIFORM, {"a": 0.333, "b": 0.333, "out": 0.333}, id="uniform for ever"),
    ],
)
def test_ranking_degrades_from_fresh_to_last_good_to_uniform(fallback, published, after, state, weights):
    world = World(fallback)
    if published:
        assert world.offer(document())
    assert world.later(after) is state
    assert world.weights == weights


def test_a_new_ranking_ends_every_degradation():
    world = World()
    world.offer(document(1))
    world.later(2000)
    assert world.offer(document(2, {"b": 1.0}, published_at=NOW + 2000))
    assert (world.feed.state, world.weights) == (State.FRESH, {"b": 1.0})


@pytest.mark.parametrize(
    ("text", "words"),
    [
        pytest.param(
            None, "no ranking is published: check the policy's name, and that it has `mode: enforce`", id="no key"
        ),
        pytest.param("", "invalid JSON", id="empty"),
        pytest.param(b"\xff\xfe", "invalid JSON", id="bytes that are no text"),
        pytest.param("{" * 9000, "ranking:", id="nonsense"),
        pytest.param("[" * 100_000, "ranking:", id="nested too deeply"),
        pytest.param('{"v": 2}', "version 2", id="a version to come"),
        pytest.param(document(0), "older than 1", id="an older publish"),
        pytest.param(document(9, policy="models/other"), "of policy models/other", id="another policy"),
        pytest.param(document(9).replace("0.7", "NaN"), "finite", id="not a number"),
        pytest.param(document(9).replace('"b"', '"a"'), "listed twice", id="an endpoint twice"),
    ],
)
def test_invalid_ranking_leaves_the_current_one_in_place(text, words):
    world = World()
    world.offer(document(1))
    before = world.weights
    assert not world.offer(text)
    assert words in world.feed.fault
    assert "\n" not in world.feed.fault
    assert world.weights == before
    assert world.offer(document(2))
    assert world.feed.fault == ""


def test_rereading_the_same_ranking_changes_nothing():
    world = World()
    world.offer(document(1))
    table = world.core.table
    assert world.offer(document(1))
    assert world.core.table is table


@pytest.mark.parametrize("published_at", [NOW, NOW + 1e9], ids=["now", "in the future"])
def test_lower_sequence_number_is_accepted_if_published_later(published_at):
    """Redis has lost its data, or something else had written the ranking."""
    world = World()
    world.offer(document(2**60, {"evil": 1.0}, published_at=published_at, valid_for=1e9))
    world.later(15)
    assert not world.offer(document(3, {"n": 1.0}, published_at=NOW - 60)), "older by the clock too"
    assert world.offer(document(3, {"n": 1.0}, published_at=NOW + 15))
    assert world.feed.ranking.seq == 3


@pytest.mark.parametrize(
    ("wrong_by", "state"),
    [(0, State.FRESH), (-7200, State.LAST_GOOD), (7200, State.FRESH)],
    ids=["right", "slow", "fast"],
)
def test_ranking_age_tolerates_a_wrong_publisher_clock(wrong_by, state):
    world = World()
    world.feed._last_good_seconds = 1e6
    world.offer(document(1, published_at=NOW + wrong_by))
    assert world.feed.state is state
    world.now += 5.0
    # The second one was not there five seconds ago, so it is fresh, whatever is written on it.
    assert world.offer(document(2, published_at=NOW + 5 + wrong_by))
    assert world.feed.state is State.FRESH
    assert world.feed.age_seconds(world.now) <= 5.0


@given(st.lists(st.integers(1, 50), min_size=1, max_size=40))
def test_the_newest_publish_wins_in_any_order(order):
    world = World()
    newest = 0
    for seq in order:
        assert world.offer(document(seq)) == (seq >= newest)
        newest = max(newest, seq)
        assert world.feed.ranking.seq == newest


def reply(clients, now, at, *rows):
    total = {"clients": clients, "n": {}, "f": {}}
    for row in rows:
        for kind in "nf":
            for name, value in row.get(kind, {}).items():
                total[kind][name] = total[kind].get(name, 0) + value
    return [now, at, json.dumps(total)]


def test_peer_counts_exclude_the_clients_own_row():
    beat = Heartbeat()
    row = json.loads(beat.arguments({"a": 3}, {"b": 1.5})[1])
    assert row == {"n": {"a": 3}, "f": {"b": 1.5}}
    assert beat.parse_reply(reply(2, 1000, 1000, row, {"n": {"a": 4, "c": 1}})) == {"a": 4.0, "c": 1.0}
    assert beat.clients == 2


def test_peer_service_times_exclude_the_clients_own_samples():
    beat = Heartbeat()
    row = json.loads(beat.arguments({}, {}, {"a": (3.0, 1.5), "b": (2.0, 1.0)})[1])
    assert row["w"] == {"a": [3.0, 1.5], "b": [2.0, 1.0]}
    total = {"clients": 2, "n": {}, "f": {}, "w": {"a": [5.0, 4.0], "b": [2.0, 1.0], "c": [1.0, 0.5]}}
    beat.parse_reply([1000, 1000, json.dumps(total)])
    assert beat.served == {"a": (2.0, 2.5), "c": (1.0, 0.5)}


@pytest.mark.parametrize(
    ("clients", "endpoints", "seconds"),
    [
        pytest.param(0, 10, 1.25, id="nobody known yet"),
        pytest.param(1, 10, 0.025, id="one"),
        pytest.param(20, 10, 0.025, id="as many as may beat 40 times a second"),
        pytest.param(200, 10, 0.25, id="more"),
        pytest.param(200, 40, 0.5, id="with rows twice as long"),
        pytest.param(5000, 10, 1.25, id="never so rare that a row would not live"),
    ],
)
def test_heartbeat_interval_grows_with_the_number_of_clients(clients, endpoints, seconds):
    beat = Heartbeat()
    beat.clients = clients
    assert beat.period_seconds(endpoints) == pytest.approx(seconds)


def test_a_row_that_did_not_change_is_not_written_again():
    world = World()
    world.offer(document(1, {"a": 0.5, "b": 0.5}))
    session = world.session
    assert not session.is_row_current()
    session.heartbeat_arguments()
    session.on_heartbeat_reply(reply(2, 1000, 1000, {"n": {"a": 5}}))
    assert session.is_row_current()
    assert not session.on_total_reply(None), "nobody has summed yet"
    assert session.on_total_reply('1100 {"clients":2,"n":{"b":7},"f":{}}')
    assert world.core._known["b"].shared > world.core._known["a"].shared
    ticket = world.core.take()
    assert not session.is_row_current()
    session.heartbeat_arguments()
    assert session.is_row_current()
    ticket.release()
    assert not session.is_row_current()
    session.heartbeat_arguments()
    world.now += 1.0
    assert not session.is_row_current(), "it must live on"


@pytest.mark.parametrize(
    "nonsense",
    ["x", "12", "12 {", "12 []", b"12 3", "12 " + "[" * 100_000, '12 {"n": {"a": 1e999}}', '12 {"clients": 1e999}'],
)
def test_malformed_total_is_ignored_until_the_next_heartbeat(nonsense):
    assert Heartbeat().parse_total(nonsense) is None


def test_idle_client_slows_and_then_suspends_its_heartbeats():
    world = World()
    world.offer(document(1, {"a": 1.0}))
    session = world.session
    session.heartbeat_arguments()
    session.on_heartbeat_reply(reply(1, 1000, 1000))
    assert session.next_beat_seconds() > 1.3
    assert not session.is_suspended(), "others may look for it"
    world.now += 12.0
    assert session.next_beat_seconds() > 1.3
    assert session.is_suspended(), "a command may cost money"
    assert not session.needs_heartbeat()
    world.core.take()
    assert session.needs_heartbeat(), "what it knows of the others is old"
    assert not session.is_suspended()
    assert session.next_beat_seconds() < 0.03
    world.now += 12.0
    assert session.next_beat_seconds() > 1.3
    assert not session.is_suspended(), "a request is in flight"


def test_own_summed_row_is_subtracted_from_service_times_and_newest_row_from_counts():
    beat = Heartbeat()
    beat.arguments({"a": 10}, {}, {"a": (1.0, 0.5)})
    beat.parse_reply(reply(1, 1000, 1000, {"n": {"a": 10}}))
    beat.arguments({"a": 4}, {}, {"a": (3.0, 1.5)})
    total = json.dumps({"clients": 2, "n": {"a": 6}, "f": {}, "w": {"a": [5.0, 2.5]}})
    assert (beat.parse_reply([2000, 1900, total]), beat.served) == ({"a": 2.0}, {"a": (4.0, 2.0)})
    assert (beat.parse_total(f"1900 {total}"), beat.served) == ({"a": 2.0}, {"a": (4.0, 2.0)})
    assert (beat.parse_total(f"2100 {total}"), beat.served) == ({"a": 2.0}, {"a": (2.0, 1.0)})


@pytest.mark.parametrize("nonsense", [None, [], [1, 2], [1, 2, "{"], ["x", 2, "{}"], [1, 2, "[]"], [1, 2, '{"n": 3}']])
def test_malformed_heartbeat_reply_is_rejected(nonsense):
    beat = Heartbeat()
    beat.arguments({}, {})
    with pytest.raises(ValueError):  # noqa: PT011 - JSON's own is one too
        beat.parse_reply(nonsense)


def test_counts_of_others_are_forgotten_when_redis_is_silent():
    world = World()
    world.offer(document(1, {"a": 0.5, "b": 0.5}))
    session = world.session
    session.heartbeat_arguments()
    session.on_heartbeat_reply(reply(2, 1000, 1000, {"n": {"a": 50}}))
    assert world.core._known["a"].shared == 50
    world.later(2.0)
    assert world.core._known["a"].shared > 0
    world.later(2.0)  # without any word from the thread, which may be stuck in a call
    assert world.core._known["a"].shared == 0


def test_redis_reconnects_back_off_exponentially():
    session = World().session
    waits = [session.on_error(TimeoutError("no answer")) for _ in range(10)]
    assert waits == sorted(waits)
    assert 0.2 <= waits[0] <= waits[-1] <= 2.0
    assert session.error == "TimeoutError: no answer"


def test_an_empty_ranking_means_that_there_is_no_endpoint():
    world = World(fallback=("x",))
    assert world.offer(document(1))
    assert world.offer(json.dumps({**json.loads(document(2)), "endpoints": []}))
    with pytest.raises(NoEndpoints):
        world.core.take()
    assert world.offer(document(3, {"b": 1.0}))
    assert world.weights == {"b": 1.0}


def test_async_balancer_without_an_event_loop_recommends_balancer():
    balancer = AsyncBalancer("models/llm", "redis://127.0.0.1:1")
    with pytest.raises(NoEndpoints, match="`Balancer` needs none"):
        balancer.pick()


@pytest.mark.parametrize(
    ("clients", "routes_by_prompt", "seconds"),
    [
        pytest.param(1, True, 0.25, id="alone, and woken by any other client's pick"),
        pytest.param(2, True, 0.025, id="with another client"),
        pytest.param(1, False, 0.025, id="alone, but nothing would wake it"),
    ],
)
def test_a_busy_client_beats_rarely_while_no_other_reads_its_row(clients, routes_by_prompt, seconds):
    world = World(fallback=("a", "b"))
    world.core.prefixes.enabled = routes_by_prompt
    world.session.heartbeat.clients = clients
    world.core.take()
    assert world.session.next_beat_seconds() == pytest.approx(seconds, rel=0.11)
    world.now += 0.01
    world.session.expect_peer_records()
    assert world.session.needs_heartbeat()
