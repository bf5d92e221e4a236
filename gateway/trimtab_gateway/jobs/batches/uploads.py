"""Reads the form with which a file is uploaded."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from hashlib import sha256

from aiohttp import BodyPartReader, web
from aiohttp.http import HttpProcessingError

from trimtab_common.jobs.records import Record
from trimtab_gateway.jobs.api.submission import STALL_SECONDS, stalled
from trimtab_gateway.jobs.batches.fields import FILE_OPTIONS, MAX_FIELD_BYTES, check_known
from trimtab_gateway.jobs.batches.lines import LineSplitter
from trimtab_gateway.jobs.batches.output import CHUNK_BYTES
from trimtab_gateway.jobs.errors import invalid, too_large

MAX_FILE_BYTES = 200 << 20
MAX_LINES = 50_000
"""With the size above, the limits of OpenAI's own service."""


async def read_form(
    request: web.Request, file: Record, write: Callable[[AsyncIterator[bytes]], Awaitable[None]]
) -> dict[str, str]:
    """Write a form's file, describe it in its record, and return the other fields. May raise `ApiError`."""
    _check_size((request.content_length or 0) - CHUNK_BYTES)  # the form adds little to the file
    form = {}
    try:
        if request.content_type == "multipart/form-data":
            async with asyncio.timeout(STALL_SECONDS) as stall:
                async for part in await request.multipart():
                    if not isinstance(part, BodyPartReader):
                        break
                    check_known([part.name or ""], FILE_OPTIONS)
                    if part.name != "file":
                        form[str(part.name)] = (await _read_chunk(part, MAX_FIELD_BYTES, stall)).decode()
                    elif "bytes" in file:
                        raise invalid("Upload one file at a time.")
                    else:
                        await write(_read_content(part, file, stall))
    except (ValueError, AssertionError, HttpProcessingError) as error:  # aiohttp's parser raises all three
        raise invalid("The body is not a valid multipart form.") from error
    except TimeoutError:
        raise stalled() from None
    if "bytes" not in file:
        raise invalid("Send a form with the field file, as in: curl -F purpose=batch -F file=@requests.jsonl")
    return form


async def _read_chunk(part: BodyPartReader, size: int, stall: asyncio.Timeout) -> bytes:
    """Return at least `size` bytes of a part, or its rest."""
    chunk = bytearray()
    while len(chunk) < size and not part.at_eof():
        stall.reschedule(asyncio.get_running_loop().time() + STALL_SECONDS)
        chunk += await part.read_chunk(size)
    return bytes(chunk)


async def _read_content(part: BodyPartReader, file: Record, stall: asyncio.Timeout) -> AsyncIterator[bytes]:
    """Yield a file's chunks, and count its bytes and lines."""
    file.update(filename=(part.filename or "file.jsonl")[:255], bytes=0, lines=0)
    splitter = LineSplitter()
    digest = sha256()
    while True:
        chunk = await _read_chunk(part, CHUNK_BYTES, stall)
        digest.update(chunk)
        file["bytes"] += len(chunk)
        file["lines"] += len(splitter.split(chunk))
        _check_size(file["bytes"])
        if file["lines"] > MAX_LINES:
            raise too_large(f"A file may have at most {MAX_LINES:,} requests. Split it into several batches.")
        if not chunk:
            file["digest"] = digest.hexdigest()
            return
        yield chunk


def _check_size(size: int) -> None:
    """Raise `ApiError` if a file has too many bytes."""
    if size > MAX_FILE_BYTES:
        raise too_large(f"A file may have at most {MAX_FILE_BYTES >> 20} MiB. Split it into several batches.")
