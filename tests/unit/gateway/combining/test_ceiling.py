"""The size within which calls stay during a trial, and after a lost call."""

import pytest
from support.combining import call_of, part, text

from trimtab_gateway.combining.call import Limits
from trimtab_gateway.combining.ceiling import Ceiling


class Server:
    pass


SERVER, PEER = Server(), Server()
QUERY = text(10)
PASSAGE = text(200)
LIST = part({"input": ["x" * 8] * 30})


def call(members, first=QUERY):
    return call_of(*[first] * members)


@pytest.mark.parametrize(
    ("answered", "lost", "first", "members"),
    [
        pytest.param(8, call(32), QUERY, 8, id="the size that has worked"),
        pytest.param(0, call(8), QUERY, 4, id="half of a first call"),
        pytest.param(0, call(3), QUERY, 2, id="a pair below the lost call"),
        pytest.param(0, call(2, LIST), LIST, 1, id="no pair as large as the lost call"),
        pytest.param(8, call(32), PASSAGE, 1, id="no pair with more bytes than the lost call"),
    ],
)
def test_a_peer_stays_below_a_call_while_it_runs_and_after_it_is_lost(answered, lost, first, members):
    ceiling = Ceiling()
    if answered:
        ceiling.record_answer(SERVER, call(answered))
    with ceiling.running(lost):
        assert ceiling.avoid_second_trial(Limits(), first).count_fitting(first) == members
    assert ceiling.avoid_second_trial(Limits(), first) == Limits()
    assert ceiling.record_loss(SERVER, lost, now=0.0)
    assert ceiling.restrict(Limits(), PEER, first, now=1.0).count_fitting(first) == members


def test_a_call_that_is_being_checked_is_no_trial():
    ceiling = Ceiling()
    with ceiling.running(answered := call(8)):
        ceiling.record_answer(SERVER, answered)
        assert ceiling.avoid_second_trial(Limits(), QUERY) == Limits()


@pytest.mark.parametrize(
    ("server", "results"),
    [(SERVER, [False, True]), (PEER, [False, False])],
    ids=["it has answered that size", "only another server has"],
)
def test_the_loss_of_a_size_that_has_worked_is_an_outage_unless_the_same_server_repeats_it(server, results):
    ceiling = Ceiling()
    ceiling.record_answer(SERVER, call(32))
    assert [ceiling.record_loss(server, call(32), now=0.0) for _ in range(2)] == results
