"""Lists, requeues and purges dead letters for `trimtab queue`."""

import base64
import json
import sys
from collections.abc import Sequence
from typing import Any

from trimtab.contract import JOBS_QUEUE, Keys
from trimtab.queue import DeadLetter
from trimtab_common.errors import ConfigError
from trimtab_common.jobs.summary import public_id
from trimtab_common.terminal import print_safe
from trimtab_controller.clients.redis import redis_errors
from trimtab_controller.commands.queue import jobs
from trimtab_controller.commands.queue.queues import QueueName, Queues
from trimtab_controller.commands.queue.text import format_time, one_line
from trimtab_controller.commands.table import table

MAX_LISTED = 100
"""The dead letters of each queue that a table has without `--all`."""
PAGE_LETTERS = 10
"""Dead letters per call. Redis sends their payloads too, so a larger page can be very large."""
MAX_CELL_CHARACTERS = 300


def show(queues: Queues, names: Sequence[QueueName], *, show_all: bool, payloads: bool, as_json: bool) -> None:
    """Print the queues' dead letters, oldest first. JSON always has all of them."""
    rows: list[dict[str, Any]] = []
    total = 0
    for name in names:
        queue = queues.open(name)
        count = queue.inspect().dead
        total += count
        for offset in range(0, count if show_all or as_json else min(count, MAX_LISTED), PAGE_LETTERS):
            rows += [_describe(name, letter, payloads) for letter in queue.dead_letters(offset, PAGE_LETTERS)]
    if as_json:
        print_safe(json.dumps({"dead_letters": rows}, indent=2))
    elif rows:
        print_safe(_format_letters(rows, payloads))
        if total > len(rows):
            print_safe(f"and {total - len(rows):,} more; add --all to list them")
    else:
        print_safe("no dead letters")


def _describe(name: QueueName, letter: DeadLetter, with_payload: bool) -> dict[str, Any]:
    """Describe a dead letter as JSON. A payload that is not UTF-8 is given in base64."""
    row = name._asdict() | {
        "id": letter.id,
        "died_at": letter.died_at,
        "attempts": letter.attempts,
        "reason": letter.reason,
        "payload_bytes": len(letter.payload),
    }
    if with_payload:
        try:
            row["payload"] = letter.payload.decode()
        except UnicodeDecodeError:
            row["payload_base64"] = base64.b64encode(letter.payload).decode()
    return row


def _format_letters(rows: Sequence[dict[str, Any]], with_payloads: bool) -> str:
    """Format dead letters as a table, with long reasons and payloads cut short."""
    header = ["POLICY", "QUEUE", "ID", "DIED (UTC)", "ATTEMPTS", "REASON"] + ["PAYLOAD"] * with_payloads
    lines = []
    for row in rows:
        died_at = format_time(row["died_at"])
        payload = row.get("payload", f"({row['payload_bytes']:,} bytes, not text)")
        cells = [row["policy"], row["queue"], row["id"], died_at, str(row["attempts"]), row["reason"], payload]
        lines.append([_shorten(cell) for cell in cells[: len(header)]])
    return table(header, lines)


def _shorten(text: str) -> str:
    """Return the start of a text as one line."""
    return one_line(text[:MAX_CELL_CHARACTERS]) + ("..." if len(text) > MAX_CELL_CHARACTERS else "")


def apply(queues: Queues, names: Sequence[QueueName], ids: Sequence[str] | None, *, purge: bool, as_json: bool) -> int:
    """Requeue or purge the given dead letters of one queue, or all of them. Return 1 if any id is no dead letter."""
    matches = {name: found for name in names if (found := _find_ids(queues, name, ids))}
    groups = {(queues.find_home(name.policy) or name.policy, name.queue) for name in matches}
    if len(groups) > 1:  # the queues of one `serve` count as one
        choices = "; ".join(one_line(f"{name.policy} --queue {name.queue}") for name in matches)
        raise ConfigError(f"dead letters match in {len(matches)} queues; choose one of: {choices}")
    count = 0
    for name, found in matches.items():
        if purge:
            count += queues.open(name).purge(found)
        elif name.queue == JOBS_QUEUE:
            count += jobs.requeue(queues, name, found)
        else:
            count += queues.open(name).requeue(found)
    matched = (_list_spellings(queues, name, dead_id) for name, found in matches.items() for dead_id in found)
    missing = sorted(set(ids or ()).difference(*matched))
    verb = "purged" if purge else "requeued"
    if as_json:
        print_safe(json.dumps({verb: count, "not_found": missing}, indent=2))
    else:
        print_safe(f"{verb} {count:,} dead letter{'' if count == 1 else 's'}")
    for missing_id in missing:
        print_safe(f"trimtab: {one_line(missing_id)} is not a dead letter", sys.stderr)
    return 1 if missing else 0


def _find_ids(queues: Queues, name: QueueName, ids: Sequence[str] | None) -> list[str]:
    """Return those of the ids that are dead letters of a queue, or all its dead letters' ids."""
    with redis_errors():
        dead: Any = queues.redis.zrange(Keys(name.policy).queue(name.queue).dead, 0, -1)
    wanted = set(ids or dead)
    return [dead_id for dead_id in dead if not wanted.isdisjoint(_list_spellings(queues, name, dead_id))]


def _list_spellings(queues: Queues, name: QueueName, dead_id: str) -> list[str]:
    """Return a dead letter's id, and for an HTTP job also the one that its client knows."""
    if name.queue != JOBS_QUEUE:
        return [dead_id]
    return [dead_id, public_id(dead_id, name.policy, is_standalone=bool(queues.find_home(name.policy)))]
