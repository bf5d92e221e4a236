"""A server that fails fast attracts no traffic, whether or not its failures can be recognized."""

import heapq
import itertools
import random
from collections import Counter

import pytest
from hypothesis import given, seed
from hypothesis import strategies as st

from trimtab.balancer.selector import Selector
from trimtab.integrations.streams import ErrorEventScanner

SERVERS = "abcd"
RATE_RPS = 4.0
SERVED = (200, 4.0)
"""The status and seconds of a healthy response."""


class Traffic:
    """Poisson arrivals at equally weighted servers, in simulated time."""

    def __init__(self, servers=SERVERS, *, with_sessions=False):
        self.now = 0.0
        self.rng = random.Random(1)
        self.core = Selector(clock=lambda: self.now, random=self.rng.random)
        self.core.install([(name, 1 / len(servers)) for name in servers])
        self._with_sessions = with_sessions
        self._numbers = itertools.count()
        self._ends = []

    def run(self, seconds, respond=lambda _: SERVED):
        """Return each server's share of the requests. `respond` gives a server's status and seconds."""
        picks = Counter()
        stop = self.now + seconds
        while (arrival := self.now + self.rng.expovariate(RATE_RPS)) < stop:
            while self._ends and self._ends[0][0] <= arrival:
                self.now, _, ticket, status = heapq.heappop(self._ends)
                ticket.release_with_status(status)
            self.now = arrival
            self.core.set_peer_load({}, age_seconds=0.025)
            number = next(self._numbers)
            ticket = self.core.take(key=f"chat {number}" if self._with_sessions else None)
            status, duration = respond(ticket.endpoint)
            heapq.heappush(self._ends, (arrival + duration, number, ticket, status))
            picks[ticket.endpoint] += 1
        return Counter({name: count / picks.total() for name, count in picks.items()})


def broken(names, status):
    return lambda server: (status, 0.005) if server in names else SERVED


@pytest.mark.slow(except_for=["401-no sessions"])
@pytest.mark.parametrize("with_sessions", [False, True], ids=["no sessions", "sessions"])
@pytest.mark.parametrize("status", [500, 429, 404, 401])
def test_a_failing_server_is_avoided_and_gets_its_share_back(status, with_sessions):
    traffic = Traffic(with_sessions=with_sessions)
    traffic.run(20)
    assert traffic.run(120, broken("a", status))["a"] < 0.05
    traffic.run(60)
    assert traffic.run(120)["a"] == pytest.approx(0.25, abs=0.07)


def test_two_servers_of_four_with_the_wrong_model_are_avoided():
    shares = Traffic().run(300, broken("ab", 404))
    assert shares["a"] + shares["b"] < 0.1


@pytest.mark.parametrize("servers", ["ab", "abcd"])
@pytest.mark.parametrize("with_sessions", [False, True], ids=["no sessions", "sessions"])
def test_a_server_that_answers_200_implausibly_fast_gets_only_its_share(servers, with_sessions):
    traffic = Traffic(servers, with_sessions=with_sessions)
    traffic.run(20)
    assert traffic.run(300, broken("a", 200))["a"] == pytest.approx(1 / len(servers), abs=0.06)


@pytest.mark.parametrize("ratio", [0.05, 0.3, 0.7, 1.0])
def test_bad_requests_that_reach_every_server_leave_no_server_penalized(ratio):
    traffic = Traffic()
    traffic.run(20)
    traffic.run(120, lambda _: (400, 0.005) if traffic.rng.random() < ratio else SERVED)
    assert traffic.core.failure_report() == {}
    assert min(traffic.run(60)[name] for name in SERVERS) > 0.18


@pytest.mark.parametrize("bad_inputs", [5, 16, 100])
def test_inputs_that_give_500_everywhere_leave_no_server_idle_or_reported(bad_inputs):
    traffic = Traffic()
    traffic.run(20)
    for _ in range(bad_inputs):
        traffic.core.take().release_with_status(500)
    traffic.core.take().release(seconds=SERVED[1])
    tickets = [traffic.core.take() for _ in range(40)]
    picks = Counter(ticket.endpoint for ticket in tickets)
    assert [picks[name] for name in SERVERS] == pytest.approx([10] * 4, abs=2)
    assert traffic.core.failure_report() == traffic.core.recent_failures() == {}


@pytest.mark.parametrize("servers", ["ab", "abcd"])
def test_a_broken_server_is_still_avoided_and_reported_beside_bad_inputs(servers):
    traffic = Traffic(servers)
    traffic.run(20)
    shares = traffic.run(300, lambda server: (500, 0.005) if server == "a" or traffic.rng.random() < 0.1 else SERVED)
    assert shares["a"] < 0.06
    assert "a" in traffic.core.failure_report()


TOKEN = b'data: {"choices": [{"delta": {"content": "\\ndata: {\\"error\\": {"}}], "error": null}\n\n'
ENDINGS = [
    (b"data: [DONE]\n\n", None),
    (b'data: {"error": null, "choices": []}\n\n', None),
    (b'data: {"error": {"message": "full", "code": 503}}\n\ndata: [DONE]\n\n', 500),
    (b'data:{"error":"out of memory"}\n\n', 500),
    (b'data: {"object": "error", "message": "too long", "code": 400}\n\n', 400),
    (b'event: error\r\ndata: {"error_type": "overloaded"}\r\n\r\n', 500),
    (b'event: error\ndata: {"type": "error", "error": {"type": "invalid_request_error"}}\n\n', 400),
    (b'event: response.failed\ndata: {"response": {"output": "%s"}}\n\n' % (b"x" * 40_000), 500),
]


@seed(1)
@given(ending=st.sampled_from(ENDINGS), tokens=st.integers(0, 3), cuts=st.lists(st.floats(0, 1), max_size=12))
def test_an_error_event_is_found_wherever_the_chunks_are_split(ending, tokens, cuts):
    text, expected = ending
    body = TOKEN * tokens + text
    offsets = [0, *sorted(int(cut * len(body)) for cut in cuts), len(body)]
    scanner = ErrorEventScanner()
    statuses = (scanner.scan(body[start:end]) for start, end in itertools.pairwise(offsets))
    assert next(filter(None, statuses), None) == expected
