"""`pick(key=...)`: what belongs together stays at one endpoint, within its bound. `pick(cost=...)`."""

import random
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trimtab.balancer.affinity import LOAD_BOUND_FACTOR, MIN_LOAD_BOUND
from trimtab.balancer.selector import Selector
from trimtab.errors import NoEndpoints

KEYS = [f"chat {i}" for i in range(300)]
EQUAL = dict.fromkeys("abcdef", 1 / 6)


def core(weights, seed=1):
    made = Selector(clock=lambda: 100.0, random=random.Random(seed).random)
    made.install(weights.items())
    return made


def homes(made, keys=KEYS, **options):
    """Where each key goes while nothing else is in flight."""
    found = {}
    for key in keys:
        ticket = made.take(key=key, **options)
        found[key] = ticket.endpoint
        ticket.release()
    return found


def test_all_clients_map_a_key_to_the_same_endpoint():
    first = homes(core(EQUAL))
    assert first == homes(core(dict(reversed(EQUAL.items())), seed=2))
    assert min(Counter(first.values()).values()) > 300 / 6 / 2


def test_a_key_keeps_its_endpoint_when_weights_change():
    assert homes(core(EQUAL)) == homes(core({"a": 0.3, "b": 0.1, "c": 0.1, "d": 0.2, "e": 0.15, "f": 0.15}))


@pytest.mark.slow
@given(st.sets(st.text(min_size=1, max_size=9), min_size=2, max_size=12), st.data())
def test_when_an_endpoint_leaves_only_its_keys_move(names, data):
    gone = data.draw(st.sampled_from(sorted(names)))
    keys = data.draw(st.lists(st.text(min_size=1), min_size=1, max_size=40))
    before = homes(core(dict.fromkeys(names, 1 / len(names))), keys)
    for rest in ({n: 1.0 for n in names if n != gone}, {n: float(n != gone) for n in names}):
        after = homes(core(rest), keys)
        assert gone not in after.values()
        assert all(after[key] == home for key, home in before.items() if home != gone)


@st.composite
def traffic(draw):
    weights = draw(st.lists(st.floats(0.01, 1.0), min_size=1, max_size=12))
    named = {f"e{i}": weight / sum(weights) for i, weight in enumerate(weights)}
    keys = draw(st.lists(st.sampled_from(KEYS[:5]), min_size=1, max_size=80))
    return named, keys, draw(st.dictionaries(st.sampled_from(sorted(named)), st.integers(0, 30)))


@given(traffic(), st.sampled_from([0.25, 1, 3]))
def test_no_endpoint_gets_a_key_while_it_is_over_its_bound(situation, cost):
    weights, keys, busy = situation
    made = core(weights)
    made.set_peer_load(busy, age_seconds=0.0)
    held = []
    for key in keys:
        before = {e.name: e.in_flight + e.shared for e in made._known.values()}
        held.append(made.take(key=key, cost=cost))
        name = held[-1].endpoint
        fair = weights[name] * (sum(before.values()) + cost)
        assert before[name] <= max(MIN_LOAD_BOUND, LOAD_BOUND_FACTOR * fair) + 1e-6
    for ticket in held:
        ticket.release()
    assert made.in_flight() == {}


def test_one_busy_key_starves_no_other():
    made = core(EQUAL)
    home = homes(made, ["busy"])["busy"]
    held = [made.take(key="busy") for _ in range(605)]  # the bound has just passed 126, by more than rounding
    counts = Counter(ticket.endpoint for ticket in held)
    assert max(counts.values()) == 127
    assert counts[home] == max(counts.values())
    assert set(homes(made).values()) == set(EQUAL) - {home}


def test_a_key_leaves_an_endpoint_that_fails_and_comes_back():
    now = [100.0]
    made = Selector(clock=lambda: now[0])
    made.install(EQUAL.items())
    home = homes(made, ["k"])["k"]
    for _ in range(3):
        made.record(home, 0.1, ok=False)
    assert homes(made, ["k"])["k"] != home
    now[0] += 60.0
    assert homes(made, ["k"])["k"] == home


def test_retry_goes_to_the_next_endpoint_in_the_keys_order():
    made = core(EQUAL)
    first = homes(made)
    second = {key: homes(made, [key], exclude=[home])[key] for key, home in first.items()}
    assert all(second[key] != first[key] for key in KEYS)
    assert second == {key: homes(made, [key], exclude=[home])[key] for key, home in first.items()}
    with pytest.raises(NoEndpoints):
        made.take(EQUAL, key="k")


def test_a_costly_request_counts_as_many():
    made = core({"a": 0.5, "b": 0.5})
    heavy = made.take(cost=20)
    held = [made.take() for _ in range(16)]
    # All its draws may fall on one endpoint, once in a while.
    assert [ticket.endpoint for ticket in held].count(heavy.endpoint) <= 2
    assert made.in_flight()[heavy.endpoint] >= 20


@given(st.lists(st.floats(1e-9, 1e9), max_size=50), st.randoms(use_true_random=False))
def test_costs_add_up_to_zero_again(costs, shuffler):
    made = core(EQUAL)
    held = [made.take(cost=cost) for cost in costs]
    shuffler.shuffle(held)
    for ticket in held:
        ticket.release()
    assert made.in_flight() == {}
    assert made.held == 0


@pytest.mark.parametrize("cost", [0, -1.0, float("inf"), float("nan")])
def test_cost_must_be_positive(cost):
    with pytest.raises(ValueError, match="cost is"):
        core(EQUAL).take(cost=cost)
