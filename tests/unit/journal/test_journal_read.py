"""Searching the journal, in order and in little memory."""

import tracemalloc

from trimtab_controller.journal.file import Journal, list_parts
from trimtab_controller.journal.read import recorded_policies, records_after

DAY = 86400.0


def test_records_are_in_order_of_time_after_the_clock_was_set_back(tmp_path):
    journal = Journal(tmp_path)
    for at, policy in [(1.0, "a"), (9.0, "a"), (7.0, "b"), (5.0, "a"), (DAY, "a")]:
        journal.write(at, {"policy": policy, "text": "ü"})
    assert [record["at"] for record in records_after(tmp_path, "a", 1.0)] == [5.0, 9.0, DAY]


def test_a_part_that_is_deleted_during_a_search_is_skipped(tmp_path):
    journal = Journal(tmp_path)
    for at in (1.0, 2.0, DAY):
        journal.write(at, {"policy": "a"})
    records = records_after(tmp_path, "a", 0.0)
    next(records)
    list_parts(tmp_path)[0].unlink()
    assert [record["at"] for record in records] == [DAY]


def test_a_search_holds_only_a_few_records_at_once(tmp_path):
    record_bytes = 50_000
    journal = Journal(tmp_path)
    for at in range(1, 101):
        journal.write(at, {"policy": "a", "inputs": "x" * record_bytes})
    tracemalloc.start()
    try:
        assert recorded_policies(tmp_path) == {"a"}
        assert sum(1 for _ in records_after(tmp_path, "a", 0.0)) == 100
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 20 * record_bytes
