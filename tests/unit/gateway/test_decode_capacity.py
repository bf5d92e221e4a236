"""The batch size that an engine is known to decode within the ITL target."""

from types import SimpleNamespace

import pytest

from trimtab_gateway.admission.gates.decode_capacity import DecodeCapacity
from trimtab_gateway.admission.interference import FORGET_SECONDS


class Engine:
    def __init__(self, name, in_flight):
        self.name = name
        self.stats = SimpleNamespace(fleet_requests=lambda: in_flight)


def test_a_slow_engine_is_full_at_a_batch_size_that_a_fast_one_still_takes():
    fast, slow = Engine("fast", 60), Engine("slow", 60)
    capacity = DecodeCapacity()
    capacity.record(fast, 40, 1.0, 4.0, 0.0)
    capacity.record(slow, 40, 3.0, 4.0, 0.0)
    assert capacity.keep([fast, slow], {}, 1.0) == [fast]
    assert capacity.keep([fast, slow], {"fast": 60}, 1.0) == []


def test_an_engine_without_a_timed_response_is_judged_by_the_others():
    timed, new = Engine("timed", 60), Engine("new", 60)
    capacity = DecodeCapacity()
    capacity.record(timed, 40, 3.0, 4.0, 0.0)
    assert capacity.keep([timed, new], {}, 1.0) == []


@pytest.mark.parametrize("has_old_sample", [False, True], ids=["never", "not recently"])
def test_there_is_no_limit_if_responses_cannot_be_timed(has_old_sample):
    engines = [Engine("a", 500)]
    capacity = DecodeCapacity()
    if has_old_sample:
        capacity.record(engines[0], 1, 1.0, 4.0, 0.0)
        assert capacity.is_burst(engines, 500, 1.0)
    assert capacity.keep(engines, {}, FORGET_SECONDS + 1.0) == engines
    assert not capacity.is_burst(engines, 500, FORGET_SECONDS + 1.0)
