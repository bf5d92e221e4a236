"""A controller continues from what e33abd55 stored for the workers of a list, in the middle of a backlog.

That release wrote `workers.json`, which must never be regenerated.
"""

from support import stored_data

STORED = (stored_data.FOLDER / "e33abd55/workers.json").read_text()


def test_the_whole_state_is_kept():
    assert stored_data.changed_paths(STORED) == set()
