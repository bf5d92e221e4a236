"""The queues that Trimtab 0.1 stored, in format 1 (c0f410a) and format 2 (95a846f).

Each release wrote its `queue.json`, which must never be regenerated. One character is one byte. Both hold:

- `done-0` to `done-2`, `dead-0` and `expired-0`, which have ended
- `running-0` (cost 3) with a lease of a century, and `lost-0` (cost 2), whose lease has half a second left
- `retried-0` (priority -1), whose delay has half a second left, and `delayed-0`, whose delay lasts a century
- `waiting-0` to `waiting-4`, with a priority, a cost, a deadline, and a binary payload with an unusual id
"""

import json

from support.stored_data import FOLDER, restore_key

from trimtab.contract import Keys

POLICY = "models/model-service"
KEYS = Keys(POLICY).queue("model_requests")
RELEASE_BY_FORMAT = {"format 1": "c0f410a", "format 2": "95a846f"}


def restore_queue(client, storage_format):
    """Load a stored queue, and return the Unix time at which it was recorded."""
    dump = json.loads((FOLDER / RELEASE_BY_FORMAT[storage_format] / "queue.json").read_text())
    for key, entry in dump["keys"].items():
        restore_key(client, key, entry["type"], as_bytes(entry["value"]))
    return dump["recorded_at"]


def as_bytes(value):
    """Convert the strings in a dump's value, in which one character is one byte."""
    if isinstance(value, dict):
        return {as_bytes(name): as_bytes(part) for name, part in value.items()}
    if isinstance(value, list):
        return [as_bytes(part) for part in value]
    return value.encode("latin-1") if isinstance(value, str) else value
