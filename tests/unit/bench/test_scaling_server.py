"""The simulated servers: no request is lost, and each kind is full where it should be."""

import random

import pytest

from bench.scaling.kinds import KINDS
from bench.scaling.server import Request, Server

MINUTE = 60.0


def loaded(kind, rate, seconds, seed=1):
    """A server under so many requests/s, and what it showed when it had settled and at the end."""
    rng, server, at, settled = random.Random(seed), Server(kind, 0.0), 0.0, None
    while at < seconds:
        at += rng.expovariate(rate)
        server.to(at)
        if settled is None and at > seconds / 3.0:
            settled = server.scrape(), server.missed
        tokens = kind.answer * rng.lognormvariate(-(kind.spread**2) / 2.0, kind.spread)
        server.add(Request(at, kind.prompt, tokens, tokens))
    return server, *settled


@pytest.mark.parametrize("name", KINDS)
def test_it_keeps_the_slo_below_its_knee_and_not_above(name):
    kind, shares = KINDS[name], []
    for part in (0.7, 1.3):
        server, before, missed = loaded(kind, part * kind.knee[0], 5 * MINUTE if kind.answer < 500 else 15 * MINUTE)
        shares.append((server.missed - missed + server.late) / (server.finished - before.finished))
    assert shares[0] < 0.05 < shares[1]


@pytest.mark.parametrize("name", [name for name in KINDS if name != "refusing"])
def test_whatever_comes_is_answered_whole(name):
    kind, rng = KINDS[name], random.Random(1)
    server, tokens = Server(kind, 0.0), 0.0
    for n in range(300):
        server.to(0.05 * n)
        answer = rng.uniform(0.5, 2.0) * kind.answer
        server.add(Request(server.at, kind.prompt and rng.uniform(0.1, 3.0) * kind.prompt, answer, answer))
        tokens += answer
        assert len(server.answers) <= (kind.slots if kind.prompt else 300)
        assert server.used <= kind.cache + 1e-3
    server.to(1e5)
    assert (server.finished, server.inside) == (300, 0)
    assert server.tokens == pytest.approx(tokens)
    assert server.used == pytest.approx(0.0, abs=1e-3)


@pytest.mark.parametrize(
    ("name", "answers", "seconds"),
    [
        pytest.param("slots", 25, 0.0220, id="Llama 70B"),
        pytest.param("computing", 64, 0.0469, id="Llama 8B"),
        pytest.param("computing", 40, 0.0289, id="between two that were measured"),
    ],
)
def test_a_token_takes_as_long_as_measured(name, answers, seconds):
    assert KINDS[name].steps[answers] == pytest.approx(seconds)


def test_until_the_next_event_it_need_not_be_brought_up_to_date():
    server = Server(KINDS["slots"], 0.0)
    server.add(Request(0.0, 100.0, 50.0, 50.0))
    server.to(0.001)
    inside, event = server.inside, server.next_at
    server.to(event - 1e-6)
    assert (server.inside, len(server.answers)) == (inside, 0)
    server.to(event + 1e-6)
    assert len(server.answers) == 1


def test_a_prompt_larger_than_the_cache_is_answered_alone():
    kind = KINDS["cache"]
    server = Server(kind, 0.0)
    server.add(Request(0.0, 1.1 * kind.cache, 10.0, 10.0))
    server.add(Request(0.0, 100.0, 10.0, 10.0))
    server.to(MINUTE)
    assert server.finished == 2
