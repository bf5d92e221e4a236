"""Cache-aware choice among LLM servers: affinity, balance, failures, restarts and memory limits."""

import random
from collections import Counter, deque

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trimtab.balancer import prefix_router
from trimtab.balancer.prefix_index import PrefixIndex
from trimtab.balancer.prefix_router import Record
from trimtab.balancer.prompt import BLOCK_ENDS, read_prompt
from trimtab.balancer.ranking_cache import RankingCache
from trimtab.balancer.selector import STALL_SECONDS, Selector
from trimtab.contract import Endpoint, ranking_document
from trimtab.errors import NoEndpoints

NAMES = "abcd"


class Fleet:
    """A selector in virtual time, and the ranking that it reads."""

    def __init__(self, clock, **options):
        self.clock = clock
        self.selector = Selector(clock=clock.monotonic, random=random.Random(1).random)
        self._cache = RankingCache(self.selector, "models/llm")
        self._seq = 0
        self.publish(**options)

    def publish(self, names=NAMES, *, llm=True, prefix_aware=True, weights=None, **fields_by_name):
        self._seq += 1
        rows = [
            Endpoint(
                name,
                name,
                rank,
                (weights or {}).get(name, 1.0),
                "serving",
                **{field: values.get(name) for field, values in fields_by_name.items()},
            )
            for rank, name in enumerate(names, 1)
        ]
        fixed = {"policy": "models/llm", "valid_for": 1e6, "limit": None, "panic": False, "endpoints": rows}
        now = self.clock.time()
        document = ranking_document(seq=self._seq, published_at=now, llm=llm, prefix_aware=prefix_aware, **fixed)
        assert self._cache.offer(document, now)

    def take(self, prompt, **options):
        return self.selector.take(prompt=prompt, **options)

    def send(self, prompt, **options):
        """Route a request that ends at once, and return its ticket."""
        ticket = self.take(prompt, **options)
        ticket.release(None)
        return ticket

    def run(self, prompts, is_ok=lambda _: True, seconds=lambda _: 4.0):
        """Send four requests a second, and return their servers. One that fails ends at once."""
        servers, running = [], []
        for prompt in prompts:
            self.clock.advance(0.25)
            for end, ticket in running:
                if end <= self.clock.monotonic():
                    ticket.release(is_ok(ticket.endpoint))
            running = [(end, ticket) for end, ticket in running if ticket.open]
            ticket = self.take(prompt)
            servers.append(ticket.endpoint)
            running.append((self.clock.monotonic() + seconds(ticket.endpoint), ticket))
        for _, ticket in running:
            ticket.release(None)
        return servers


@pytest.fixture
def fleet(clock):
    return Fleet(clock)


def text(name, size=8000):
    return f"{name} ".ljust(size, "x")


def test_conversations_stay_on_their_servers_while_new_ones_spread(fleet):
    turns = [text(chat, 8000 + 500 * turn) for turn in range(5) for chat in range(40)]
    servers = fleet.run(turns)
    assert servers == servers[:40] * 5
    assert min(Counter(servers[:40]).values()) >= 8


def test_a_hot_prefix_spreads_over_all_servers_under_load(fleet):
    held = [fleet.take(text("hot") + text(number, 1000)) for number in range(200)]
    counts = Counter(ticket.endpoint for ticket in held)
    assert len(counts) == len(NAMES)
    assert max(counts.values()) <= 1.25 * min(counts.values())


@pytest.mark.parametrize(("requests", "most"), [(9, 5), (20, 5), (32, 8)])
def test_a_long_hot_prefix_leaves_no_server_idle_while_another_has_over_five_requests(fleet, requests, most):
    held = [fleet.take(text("hot", 100_000) + f"{number}") for number in range(requests)]
    assert max(Counter(ticket.endpoint for ticket in held).values()) == most


@pytest.mark.parametrize(("peer_requests", "stays"), [(7, True), (8, False)])
def test_a_cache_hit_does_not_join_eight_requests_while_a_server_is_idle(fleet, peer_requests, stays):
    home = fleet.send(text("hot", 100_000)).endpoint
    fleet.selector.set_peer_load({home: peer_requests})
    assert (fleet.send(text("hot", 100_000)).endpoint == home) is stays


def test_a_system_prompt_spreads_only_when_its_requests_overlap(fleet):
    assert len({fleet.send(text("system", 8192)).endpoint for _ in range(10)}) == 1
    held = [fleet.take(text("system", 8192)) for _ in NAMES]
    assert {ticket.endpoint for ticket in held} == set(NAMES)


@pytest.mark.parametrize(("other_prompts", "stays"), [(0, False), (60, True)], ids=["popular", "no longer popular"])
def test_other_clients_are_assumed_to_use_a_popular_prefix(fleet, other_prompts, stays):
    (home,) = {fleet.send(text("system")).endpoint for _ in range(40)}
    for number in range(other_prompts):
        fleet.send(text(number))
    fleet.selector.set_peer_load({home: 1.0})
    assert (fleet.send(text("system")).endpoint == home) is stays


def test_a_new_prompt_avoids_the_server_with_a_large_prefill(fleet):
    large = fleet.take(text("large", 400_000))
    small = [fleet.take(text(number, 2000)) for number in range(12)]
    assert large.endpoint not in {ticket.endpoint for ticket in small}


def test_other_clients_work_counts_like_own_work(fleet):
    fleet.selector.set_peer_load(dict.fromkeys(NAMES, 1.0), work={"a": 9e4, "b": 9e4, "c": 100.0, "d": 9e4})
    assert fleet.send(text("new")).endpoint == "c"


def test_a_session_key_breaks_ties_but_never_overrides_cache_or_load(fleet):
    (home,) = {fleet.send("too short to cache", key="session").endpoint for _ in range(20)}
    elsewhere = fleet.send(text("chat"), exclude=[home]).endpoint
    assert fleet.send(text("chat"), key="session").endpoint == elsewhere
    held = [fleet.take(text(number), key="session") for number in range(4)]
    assert {ticket.endpoint for ticket in held} == set(NAMES)


@pytest.mark.parametrize("prompt", [pytest.param(text, id="by prompt"), pytest.param(lambda _: None, id="by load")])
def test_long_responses_do_not_make_an_llm_server_look_slow(fleet, prompt):
    for name in NAMES:
        fleet.selector.record(name, 60.0 if name == "a" else 20.0, True)
        fleet.take(None, exclude=set(NAMES) - {name}).release(seconds=120.0 if name == "a" else 20.0)
    held = [fleet.take(prompt(number)) for number in range(100)]
    assert Counter(ticket.endpoint for ticket in held)["a"] >= 23


@pytest.mark.parametrize("options", [{"llm": False, "prefix_aware": False}, {"prefix_aware": False}])
def test_a_prompt_is_ignored_unless_the_ranking_asks_for_it(clock, options):
    fleet = Fleet(clock, **options)
    tickets = [fleet.send(text("chat")) for _ in range(40)]
    assert {ticket.endpoint for ticket in tickets} == set(NAMES)
    assert not any(ticket.placement for ticket in tickets)
    assert not fleet.selector.prefixes.unsent


@pytest.mark.slow(except_for=["one prompt"])
@pytest.mark.parametrize(
    "prompt",
    [
        pytest.param(text, id="new prompts"),
        pytest.param(lambda _: text("same"), id="one prompt"),
        pytest.param(lambda number: text(number, 100_000 if number % 2 else 50), id="large and tiny prompts"),
    ],
)
def test_a_server_that_fails_fast_gets_few_requests_and_its_share_after_recovery(fleet, prompt):
    bad = fleet.send(prompt(0)).endpoint
    servers = fleet.run(map(prompt, range(480)), lambda name: name != bad, lambda name: 0.0 if name == bad else 4.0)
    assert servers.count(bad) <= 0.03 * len(servers)
    servers = fleet.run(map(text, range(1000, 1600)))
    assert servers[-200:].count(bad) >= 40


def test_one_failure_does_not_move_a_cached_conversation(fleet):
    home = fleet.send(text("chat", 100_000)).endpoint
    fleet.take(text("chat", 110_000)).release(False)
    assert fleet.send(text("chat", 110_000)).endpoint == home


@pytest.mark.parametrize(("status", "cached_bytes"), [(200, 8192), (499, 8192), (400, 4096), (404, 4096), (503, 4096)])
def test_a_rejected_prompt_is_not_taken_for_cached(clock, status, cached_bytes):
    fleet = Fleet(clock, names="a")
    fleet.send(text("chat", 4096))
    fleet.take(text("chat", 8192)).release_with_status(status)
    assert fleet.send(text("chat", 8192)).placement.cached_bytes == cached_bytes


def test_an_implausibly_fast_server_gets_about_its_share(fleet):
    servers = fleet.run(map(text, range(800)), seconds=lambda name: 0.0 if name == "a" else 8.0)
    assert servers[200:].count("a") <= 0.3 * 600


@pytest.mark.parametrize(
    ("waited", "serves_others", "is_avoided"),
    [
        pytest.param(STALL_SECONDS, False, True, id="hangs"),
        pytest.param(STALL_SECONDS - 1, False, False, id="impatient clients"),
        pytest.param(STALL_SECONDS, True, False, id="serves other requests meanwhile"),
    ],
)
def test_a_server_is_avoided_only_if_it_answers_nobody(fleet, waited, serves_others, is_avoided):
    only_a = set(NAMES) - {"a"}
    tickets = [fleet.take(text(number), exclude=only_a) for number in range(6)]
    fleet.clock.advance(waited)
    if serves_others:
        fleet.take(text("other"), exclude=only_a).release()
    for ticket in tickets:
        fleet.selector.release_unanswered(ticket)
    assert ("a" not in {fleet.send(text(number)).endpoint for number in range(100, 160)}) == is_avoided


def test_ejected_and_excluded_servers_get_nothing_even_with_the_prompt_cached(fleet):
    home = fleet.send(text("chat")).endpoint
    fleet.publish(weights={home: 0.0})
    assert fleet.send(text("chat")).endpoint != home
    assert fleet.send(text("chat"), exclude=set(NAMES) - {home}).endpoint == home
    with pytest.raises(NoEndpoints):
        fleet.take(text("chat"), exclude=set(NAMES))


@pytest.mark.parametrize(
    ("rankings", "is_kept"),
    [
        pytest.param([{"serving_since": {"a": 100.0}}], True, id="unchanged"),
        pytest.param([{}], True, id="start time unknown"),
        pytest.param([{"weights": {"a": 0.0}}, {}], True, id="ejected for a while"),
        pytest.param([{"serving_since": {"a": 200.0}}], False, id="restarted"),
        pytest.param([{"names": "bcd"}, {}], False, id="left and came back"),
    ],
)
def test_a_servers_index_is_dropped_only_when_it_restarts(clock, rankings, is_kept):
    fleet = Fleet(clock, serving_since={"a": 100.0})
    fleet.send(text("chat"), exclude=set("bcd"))
    for options in rankings:
        fleet.publish(**options)
    assert bool(fleet.send(text("chat")).placement.cached_bytes) == is_kept


def test_another_clients_record_from_before_a_restart_is_ignored(clock):
    fleet = Fleet(clock, serving_since={"a": 100.0})
    for name, recorded_at in (("old", 99.0), ("new", 101.0)):
        fleet.selector.apply_peer_record(Record("a", fleet.selector.read_prompt(text(name)).hashes), recorded_at)
    assert [bool(fleet.send(text(name)).placement.cached_bytes) for name in ("old", "new")] == [False, True]


def test_an_index_holds_as_much_as_the_published_cache(clock):
    fleet = Fleet(clock, names="a", cache_tokens={"a": 10 * 8192 // prefix_router.BYTES_PER_TOKEN})
    for number in range(30):
        fleet.send(text(number, 8192))
    assert [fleet.send(text(number, 8192)).placement.cached_bytes for number in (29, 20, 19)] == [8192, 8192, 0]


def test_memory_is_bounded_whatever_the_ranking_says(clock, monkeypatch):
    monkeypatch.setattr(prefix_router, "MAX_INDEX_BLOCKS", 100)
    monkeypatch.setattr(prefix_router, "MAX_STORED_RESPONSES", 5)
    fleet = Fleet(clock, cache_tokens=dict.fromkeys(NAMES, 10**12))
    for number in range(prefix_router.MAX_UNSENT_RECORDS):
        fleet.send(text(number, 2048)).record_response(f"resp_{number}")
    assert fleet.selector.prefixes.block_count() == 100
    assert len(fleet.selector.prefixes.unsent) == prefix_router.MAX_UNSENT_RECORDS
    pinned = [fleet.send({"previous_response_id": f"resp_{n}"}).placement.is_pinned for n in range(1990, 2000)]
    assert pinned == [False] * 5 + [True] * 5
    assert fleet.selector.work_in_flight() == {}


def test_a_follow_up_goes_to_the_server_with_its_response_however_busy(fleet):
    first = fleet.send({"input": "hi"})
    first.record_response("resp_1")
    held = [fleet.take({"input": text(number), "previous_response_id": "resp_1"}) for number in range(30)]
    assert {ticket.endpoint for ticket in held} == {first.endpoint}
    fleet.publish(names=NAMES.replace(first.endpoint, ""))
    assert fleet.send({"previous_response_id": "resp_1"}).endpoint != first.endpoint


@given(st.lists(st.lists(st.sampled_from("ab"), min_size=1, max_size=6), max_size=25), st.integers(1, 12))
def test_the_index_finds_the_longest_cached_prefix_like_a_linear_search(prompts, capacity_blocks):
    index = PrefixIndex()
    index.capacity_bytes, index.max_blocks = capacity_blocks * 1024, 1000
    model = deque(maxlen=capacity_blocks)
    for letters in prompts:
        hashes = read_prompt("".join(letter * 1024 for letter in letters), b"key").hashes
        matched = next((position for position, block in enumerate(hashes) if block not in model), len(hashes))
        assert index.cached_bytes(hashes) == (0, *BLOCK_ENDS)[matched]
        index.add(hashes)
        for block in reversed(hashes):
            if block in model:
                model.remove(block)
            model.append(block)
