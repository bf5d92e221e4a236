"""Clients with other settings share a queue, as in each rolling deploy: none shortens or deletes what another wrote."""

from trimtab.errors import UnknownRequest


def known(queue, names):
    found = []
    for name in names:
        try:
            found.append(queue.wait(name) == b"answer")
        except UnknownRequest:
            found.append(False)
    return found


def test_result_ttl_is_the_one_configured_on_its_worker(make, clock):
    short, long = make(result_ttl_seconds=1), make(result_ttl_seconds=3600)
    kept, dropped = [], []
    for _ in range(5):
        for queue, names in ((long, kept), (short, dropped)):
            names.append(queue.enqueue(b""))
            queue.complete(queue.take()[0], b"answer")
    assert all(known(short, kept + dropped))
    clock.advance(2)
    assert not any(known(long, dropped))
    assert all(known(short, kept))


def test_dead_letter_retention_is_the_one_configured_on_its_worker(make, clock):
    few, brief, many = make(max_dead_letters=1), make(dead_letter_ttl_seconds=1), make()

    def bury(queue, count):
        names = queue.enqueue_many([b""] * count)
        for _ in names:
            queue.fail(queue.take()[0], retry=False)
            clock.advance(0.001)
        return names

    kept = bury(many, 3)
    brief_ones, last_ones = bury(brief, 2), bury(few, 4)

    def left():
        assert few.take() == []
        return {letter.id for letter in many.dead_letters()}

    clock.advance(5)
    assert not left() & {*brief_ones}
    assert left() >= {*kept}
    assert left() & {*last_ones} == {last_ones[-1]}


def test_queue_position_follows_the_producers_priority_setting(make):
    eager, even = make(priority_seconds=1000), make(priority_seconds=0)
    eager.enqueue(b"plain")
    eager.enqueue(b"first", priority=1)
    (job,) = even.take()
    assert job.payload == b"first"
    even.release([job])
    (job,) = even.take()
    assert job.payload == b"first"
    even.fail(job, after_seconds=0)
    assert [job.payload for job in even.take(2)] == [b"first", b"plain"]
