"""When a server that has not passed its checks may form a call."""

import pytest
from support.combining import call_of, text

from trimtab_gateway.combining.kind_record import KindRecord, ModelRecord, Queue
from trimtab_gateway.combining.server_record import ServerRecord

LONG = Queue(similar=16, per_slot=8, slots=2, fair_members=9)
SHORT = Queue(similar=2, per_slot=1, slots=2, fair_members=2)
BELOW_THE_SLOTS = Queue(similar=1, per_slot=0, slots=2, fair_members=2)
CALL = call_of(*(text(10) for _ in range(8)))


class Server:
    pass


@pytest.fixture
def kind():
    return KindRecord(ModelRecord())


def passed_record():
    record = ServerRecord()
    for _ in range(3):
        record.checks.record_success(CALL, range(8), 3)
    return record


def count_refusals(kind, queue, now=0.0):
    """Return how many requests of a new server go alone before one may form a call, up to 100."""
    record = ServerRecord()
    return next((count for count in range(100) if kind.admit_members(record, queue, now)), 100)


def test_a_queue_below_the_slots_counts_as_lasting_but_starts_no_call(kind):
    assert [count_refusals(kind, queue) for queue in (BELOW_THE_SLOTS, SHORT)] == [100, 0]


def test_after_a_difference_new_servers_wait_for_a_pause_and_a_short_queue_must_last_again(kind):
    count_refusals(kind, SHORT)
    kind.record_difference(ServerRecord(), wasted_seconds=2.0, now=0.0)
    assert not kind.admit_members(ServerRecord(), LONG, now=19.0)
    assert (count_refusals(kind, LONG, now=20.0), count_refusals(kind, SHORT, now=20.0)) == (0, 62)


def test_each_first_call_has_a_whole_turn(kind):
    with kind.running(ServerRecord(), CALL):
        assert count_refusals(kind, LONG) == 22
        with kind.running(ServerRecord(), CALL):
            assert count_refusals(kind, LONG) == 22


def test_once_a_server_has_passed_the_others_are_checked_together_with_one_call_each(kind):
    peer = Server()
    kind.servers[peer] = passed_record()
    with kind.running(busy := ServerRecord(), CALL):
        assert (kind.admit_members(busy, LONG, 0.0), count_refusals(kind, LONG)) == (0, 0)


def test_one_in_fifty_calls_of_a_fleet_is_checked_although_no_server_has_made_as_many(kind):
    fleet = [passed_record() for _ in range(10)]
    checked = [kind.select_checks(fleet[number % 10], CALL, CALL.parts, range(8)) for number in range(100)]
    assert [number for number, positions in enumerate(checked) if positions] == [49, 99]
