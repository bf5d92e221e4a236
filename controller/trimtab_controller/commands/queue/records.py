"""Lists and deletes the Batch API's files and batches for `trimtab queue`."""

import argparse
import asyncio
import json
import sys
from collections.abc import Sequence
from contextlib import AsyncExitStack
from typing import Any, NamedTuple

from trimtab_common.errors import ConfigError, TrimtabError
from trimtab_common.jobs.operations import DEFAULT_PAGE_JOBS
from trimtab_common.jobs.records import (
    BATCH_PREFIX,
    FILE_PREFIX,
    UNFINISHED,
    Kind,
    Record,
    Records,
    UnknownFormat,
)
from trimtab_common.terminal import print_safe
from trimtab_controller.clients.redis import redis_errors
from trimtab_controller.commands.queue.queues import Queues
from trimtab_controller.commands.queue.text import format_records, one_line

KEEP_SECONDS = 86_400
"""How long a batch stays after its outputs are deleted, as with the default `--jobs-keep`."""
_PLURALS = {"file": "files", "batch": "batches"}
_JOB_OPTIONS = ("policy", "queue", "status", "batch", "retry", "cancel")


class _Stored(NamedTuple):
    """A file or a batch, and the home that has it."""

    home: Records
    kind: Kind
    record: Record


def is_requested(arguments: argparse.Namespace) -> bool:
    """Return whether the command is about files or batches, by an option or by the ids to delete."""
    return arguments.kind is not None or any(map(_kind_of, arguments.delete or ()))


def check_options(arguments: argparse.Namespace) -> None:
    """Raise `ConfigError` for an option or an id that would be ignored, so that more would be deleted than meant."""
    if any(getattr(arguments, name) is not None for name in _JOB_OPTIONS):
        raise ConfigError("files and batches take only --delete, --tenant, --limit, --after and --all, and no POLICY")
    for text in arguments.delete or ():
        if not _kind_of(text) or arguments.kind not in (None, _kind_of(text)):
            raise ConfigError(f"{text[:100]!r} is not the id of a {arguments.kind or 'file or a batch'}")


def run(queues: Queues, arguments: argparse.Namespace) -> int:
    """List or delete what the arguments select, and return the exit code."""
    try:
        with redis_errors():
            return asyncio.run(_run(queues, queues.find_homes(), arguments))
    except UnknownFormat as error:
        raise TrimtabError("a later release has stored a file or a batch; upgrade this command") from error


async def _run(queues: Queues, names: Sequence[str], arguments: argparse.Namespace) -> int:
    async with AsyncExitStack() as closing:
        homes = [queues.open_records(name, closing) for name in names]
        if arguments.delete is not None:
            return await _delete(homes, arguments)
        limit = None if arguments.all else arguments.limit or DEFAULT_PAGE_JOBS
        found = await _select(homes, arguments, None if limit is None else limit + 1)
    rows = [_describe(each) for each in found[:limit]]
    cursor = rows[-1]["id"] if len(found) > len(rows) else None
    plural = _PLURALS[arguments.kind]
    if arguments.output == "json":
        print_safe(json.dumps({plural: rows, "next_cursor": cursor}, indent=2))
        return 0
    print_safe(format_records(rows) if rows else f"no {plural} in {queues.settings.redis_url}")
    if cursor:
        print_safe(f"there are more; add --all, or --after {cursor}")
    return 0


async def _select(homes: Sequence[Records], arguments: argparse.Namespace, limit: int | None) -> list[_Stored]:
    """Return the newest files or batches of all homes that match the options."""
    owners = None if arguments.tenant is None else {arguments.tenant, arguments.tenant.lower()}
    found: list[_Stored] = []
    for home in homes:
        count = 0
        async for record in home.scan(arguments.kind, owners, arguments.after or "", is_ascending=False):
            found.append(_Stored(home, arguments.kind, record))
            if (count := count + 1) == limit:
                break
    return sorted(found, key=lambda each: each.record["id"], reverse=True)[:limit]


async def _find(homes: Sequence[Records], object_id: str, tenant: str | None) -> _Stored | None:
    """Return the file or batch with an id, unless it belongs to another tenant than the given one."""
    kind = _kind_of(object_id) or "file"
    for home in homes:
        record = await home.read(kind, object_id)
        if record and (tenant is None or record["owner"].lower() == tenant.lower()):
            return _Stored(home, kind, record)
    return None


async def _delete(homes: Sequence[Records], arguments: argparse.Namespace) -> int:
    """Delete the named or selected files or batches that are not in use. Return 1 if a named one was not deleted."""
    targets: dict[str, _Stored | None] = {each: await _find(homes, each, arguments.tenant) for each in arguments.delete}
    if not targets:
        targets = {each.record["id"]: each for each in await _select(homes, arguments, None)}
    batch_by_input = {batch["input_file_id"]: batch["id"] for home in homes for batch in await home.read_unfinished()}
    deleted = 0
    for object_id, stored in targets.items():
        if stored is None:
            print_safe(f"trimtab: {one_line(object_id)} is unknown", sys.stderr)
        elif object_id in batch_by_input or stored.record.get("status") in UNFINISHED:
            batch_id = batch_by_input.get(object_id, object_id)
            remedy = f"cancel it first, with POST /v1/batches/{batch_id}/cancel"
            print_safe(one_line(f"trimtab: {object_id} was skipped, as {batch_id} has not ended; {remedy}"), sys.stderr)
        else:
            delete = stored.home.delete_file if stored.kind == "file" else stored.home.delete_batch
            await delete(stored.record, KEEP_SECONDS)
            deleted += 1
    skipped = len(targets) - deleted
    text = f"deleted {deleted:,}" + (f"; skipped {skipped:,}" if skipped else "")
    print_safe(json.dumps({"deleted": deleted, "skipped": skipped}, indent=2) if arguments.output == "json" else text)
    return int(bool(arguments.delete and skipped))


def _kind_of(text: str) -> Kind | None:
    """Return what an id names; None for a job, or for a batch's line, which has a number after a dot."""
    if text.startswith(FILE_PREFIX):
        return "file"
    return "batch" if text.startswith(BATCH_PREFIX) and "." not in text else None


def _describe(stored: _Stored) -> dict[str, Any]:
    """Return the fields from which an operator decides what to delete."""
    record = stored.record
    row = {"id": record["id"], "tenant": record["owner"] or None, "created_at": record["created_at"]}
    if stored.kind == "file":
        figures = {name: record[name] for name in ("expires_at", "bytes", "purpose", "filename")}
        return row | figures | {"unfetched": bool(record.get("is_unfetched"))}
    return row | {name: record[name] for name in ("status", "total", "completed", "failed")}
