"""Which members are also sent alone, and which differences count."""

from random import Random

import pytest
from support.combining import call_of, text
from support.decide.tables import table

from trimtab_gateway.combining.checks import Checks
from trimtab_gateway.combining.comparison import judge


def vector(seed, near=None, distance=0.0):
    """Return a unit vector, or one at about this distance from another."""
    random = Random(seed)
    noise = [random.gauss(0, 256**-0.5) for _ in range(256)]
    return noise if near is None else [a + distance * b for a, b in zip(near, noise, strict=True)]


A = vector(1)
SIMILAR = vector(2, A, 0.02)


@table(
    ("alone", "own", "other", "verdict"),
    {
        "bfloat16": (A, vector(3, A, 0.01), vector(4), "equal"),
        "bfloat16 beside a similar input": (A, vector(3, A, 0.01), vector(5, SIMILAR, 0.01), "equal"),
        "dynamic quantisation": (A, vector(3, A, 0.2), vector(4), "changed"),
        "swapped": (A, vector(4), A, "reordered"),
        "similar and swapped": (A, SIMILAR, A, "reordered"),
        "similar and swapped, with rounding": (A, SIMILAR, vector(3, A, 0.005), "reordered"),
        "similar scores, swapped": (0.801, 0.803, 0.801, "reordered"),
        "a rounded score beside a similar one": (0.801, 0.803, 0.8012, "equal"),
        "float32 beside a copy": (0.801, 0.8010001, 0.801, "equal"),
        "the next label": (100, 101, 7, "changed"),
        "the next label as a float": ([100.0], [101.0], [7.0], "changed"),
        "a label beside a score": ([100, 0.5], [101, 0.5], [7, 0.1], "changed"),
        "a score beside a large label": ([1000, 0.5], [1000, 0.9], [7, 0.1], "changed"),
        "another shape": ([0.5], 0.5, 0.1, "changed"),
    },
)
def test_only_rounding_passes_a_check(alone, own, other, verdict):
    assert judge([alone], [own], [own, other]) == verdict


def play(checks, sizes, outputs=None):
    """Pass a call with texts of these sizes, and return the sizes of the members that were checked."""
    call = call_of(*map(text, sizes))
    parts = checks.arrange(call)
    outputs = outputs or list(range(len(parts)))
    positions = checks.select(call, parts, outputs)
    checks.record_success(call, outputs, len(positions))
    return [parts[position].total_bytes for position in positions]


def trusted(outputs=None):
    checks = Checks()
    assert [len(play(checks, [20, 21, 22], outputs)) for _ in range(3)] == [2, 2, 2]
    assert not checks.are_first
    return checks


@table(("members", "checked"), {"pairs": (2, [2, 1, 1, 1, 1, 1, 1, 1, 0]), "large calls": (8, [3, 1, 1, 0])})
def test_the_first_checks_last_until_a_random_order_is_unlikely_to_pass(members, checked):
    checks = Checks()
    assert [len(play(checks, [20] * members)) for _ in checked] == checked


def test_a_first_call_checks_its_most_padded_member_and_both_ends():
    assert play(Checks(), [21, 22, 23, 20, 24, 25]) == [20, 21, 25]


def test_one_call_in_fifty_checks_its_most_padded_member():
    checks = trusted()
    assert [each for _ in range(100) if (each := play(checks, [22, 20, 21]))] == [[20], [20]]


@table(
    ("sizes", "checked"),
    {"a similar call": ([20, 24] * 3, []), "more inputs": ([20] + [21] * 6, [20]), "more padding": ([25, 20], [20])},
)
def test_a_call_beyond_those_that_have_passed_is_checked(sizes, checked):
    checks = trusted()
    assert (play(checks, sizes), play(checks, sizes)) == (checked, [])


def test_after_calls_with_equal_labels_the_first_rare_label_is_checked():
    checks = trusted([0, 0, 0])
    assert play(checks, [20, 21, 22], [0, 0, 0]) == []
    call = call_of(*map(text, [20, 21, 22]))
    assert checks.select(call, call.parts, [0, 1, 0]) == [1]


@pytest.mark.parametrize("count", range(4, 10))
def test_a_reversal_or_a_sort_by_length_moves_the_shortest_member(count):
    call = call_of(*(text(20 + n) for n in range(count)))
    position = [each.total_bytes for each in Checks().arrange(call)].index(20)
    assert position not in (0, count - 1, (count - 1) / 2)


def test_successive_pairs_have_both_orders():
    checks = Checks()
    call = call_of(text(20), text(21))
    first = checks.arrange(call)
    play(checks, [20, 21])
    assert checks.arrange(call) == first[::-1]


def test_texts_of_different_lengths_are_checked_in_both_orders_after_equal_ones_have_passed():
    checks = Checks()
    for _ in range(5):
        play(checks, [20, 20, 20])
    assert [play(checks, [20, 21]) for _ in range(4)] == [[20], [20], [20], []]


def test_a_recurring_difference_pauses_for_longer_and_the_first_checks_repeat():
    checks = trusted()
    pauses = []
    for now in (0, 10, 50, 210, 9000):
        checks.record_difference(0.01, now)
        pauses.append(checks.paused_until - now)
    assert pauses == [10, 40, 160, 300, 10]
    assert checks.are_first
    checks.record_difference(60.0, 100_000)
    assert checks.paused_until == 100_600
