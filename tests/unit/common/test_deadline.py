"""Per-call timeouts derived from the tick's deadline."""

from trimtab_common.deadline import MIN_TIMEOUT_SECONDS, Deadline


def test_a_call_gets_the_smaller_of_its_own_timeout_and_what_is_left(clock):
    deadline = Deadline.after(5.0, clock)
    assert deadline.cap(3.0) == 3.0
    clock.advance(4.0)
    assert deadline.cap(3.0) == 1.0


def test_an_expired_deadline_never_turns_into_no_timeout_at_all(clock):
    deadline = Deadline.after(1.0, clock)
    clock.advance(10.0)
    assert deadline.expired()
    assert deadline.remaining_seconds() == 0.0
    assert deadline.cap(3.0) == MIN_TIMEOUT_SECONDS > 0
