"""Reduce an LLM request to keyed hashes of its prompt's prefixes. This module does no I/O and keeps no prompt text.

It understands chat completions, completions, the Responses API and Anthropic's Messages API. No tokenizer is needed:
two requests that begin with the same text also begin with the same tokens.
"""

import json
import re
from array import array
from base64 import b64encode
from bisect import bisect
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from typing import Any

MAX_BODY_BYTES = 4 << 20
"""Larger requests are routed by load. This is about a million tokens of text, and takes milliseconds to parse."""
MAX_CONTAINERS = 200_000
"""Bodies with more JSON arrays and objects are routed by load, because parsing them would take too much memory."""
MAX_VALUES = 20_000
"""JSON values that are read from one prompt. The rest is ignored, so that no request blocks the caller for long."""
MIN_BLOCK_BYTES = 1024
"""Size of the first blocks, about 256 tokens. Smaller blocks match shorter prefixes, but need a larger index."""
BLOCK_GROWTH_DIVISOR = 16
"""A later block is this many times shorter than the text before it, so a 400 kB prompt has only 69 blocks."""
MEDIA_BYTES = 4096
"""An image, audio clip or file counts as this much text, about 1,000 tokens, whatever its encoded size."""
HASH_CHARACTERS = 8
"""Length of a hash in base64. With 48 bits, a false match is unlikely even among millions of blocks."""

_HASH_BYTES = HASH_CHARACTERS * 3 // 4
_ENCODED_HASH = re.compile("." * HASH_CHARACTERS)
_PROMPT_PATHS = ("/completions", "/responses", "/messages")
_CONVERSATION_FIELDS = ("messages", "input", "prompt")
_PREAMBLE_FIELDS = ("system", "instructions")
_MEDIA_TYPES = frozenset(
    {"image_url", "input_image", "input_audio", "audio_url", "video_url", "input_file", "file", "base64", "url"}
)
_NOT_PROMPT_KEYS = frozenset({"type", "cache_control", "status"})
"""Keys that never reach the model. Clients move `cache_control` to a later message on every turn."""
_BILLING_BLOCK = "x-anthropic-billing-header"
"""Claude Code begins its system prompt with such a block. It varies by request, so servers drop it."""


def _block_ends() -> tuple[int, ...]:
    """Return the byte offsets at which a prompt's blocks end."""
    ends = [MIN_BLOCK_BYTES]
    while ends[-1] < MAX_BODY_BYTES:
        ends.append(ends[-1] + max(MIN_BLOCK_BYTES, ends[-1] // BLOCK_GROWTH_DIVISOR))
    return tuple(ends)


BLOCK_ENDS = _block_ends()
_BLOCKS = tuple(map(slice, (0, *BLOCK_ENDS), BLOCK_ENDS, strict=False))


def least_uncached_bytes(prompt_bytes: int, cached_bytes: int) -> int:
    """Return a low estimate of the text that a server prefills, from which its speed can be learned.

    Prefixes match in whole blocks, so the server may also have most of the block after the match. In a long
    conversation, that is more than the new turn.
    """
    uncached_bytes = prompt_bytes - cached_bytes
    if uncached_bytes < 2 * MIN_BLOCK_BYTES:  # most of it may be a cached prefix that is shorter than a block
        return 0
    next_block_bytes = max(MIN_BLOCK_BYTES, cached_bytes // BLOCK_GROWTH_DIVISOR) if cached_bytes else 0
    return max(uncached_bytes - next_block_bytes, uncached_bytes // 4)


@dataclass(frozen=True, slots=True)
class Prompt:
    """What routing needs to know about a request.

    Attributes:
        hashes: for each whole block, the keyed hash of the prompt up to that block's end.
        size_bytes: the prompt's length as UTF-8 text.
        previous_response: the keyed hash of the stored response that the request refers to; empty if there is none.
    """

    hashes: tuple[str, ...] = ()
    size_bytes: int = 0
    previous_response: str = ""

    def prefix_hash(self, size_bytes: int) -> str:
        """Return what identifies the first bytes; empty if they are less than a block."""
        blocks = min(bisect(BLOCK_ENDS, size_bytes), len(self.hashes))
        return self.hashes[blocks - 1] if blocks else ""


type PromptSource = Prompt | bytes | str | Mapping[str, Any] | Sequence[Any]


def carries_prompt(method: str, path: str) -> bool:
    """Return whether a request calls one of the supported generation APIs. `path` may include a query."""
    return method == "POST" and path.partition("?")[0].rstrip("/").endswith(_PROMPT_PATHS)


def read_prompt(source: PromptSource, key: bytes) -> Prompt | None:
    """Hash a request's prompt with `key`. Return None if it is malformed, too large, or has no prompt.

    Args:
        source: a JSON request body as bytes, the parsed request, its list of messages, or the prompt's text.
    """
    if isinstance(source, Prompt):
        return source
    try:
        request = as_request(source)
        return None if request is None else _hash_request(request, key)
    except ValueError, TypeError, OverflowError, RecursionError:
        return None


def hash_response_id(response_id: str, key: bytes) -> str:
    """Return the keyed hash of a stored response's id. The id itself would grant access to the response."""
    return b64encode(sha256(key + b"response " + _encode(response_id)).digest()[:12]).decode()


def as_request(source: object) -> Mapping[str, Any] | None:
    """Convert any accepted form of a prompt to a request object, or return None if it is over a limit or not one.

    Raises:
        ValueError: a body is not valid JSON.
        RecursionError: it is nested too deeply.
    """
    if isinstance(source, dict):
        return source
    if isinstance(source, bytes | bytearray):
        if len(source) > MAX_BODY_BYTES or _has_too_many_containers(source):
            return None
        source = json.loads(source)
        return source if isinstance(source, dict) else None
    return source if isinstance(source, Mapping) else {"prompt": source}


def _has_too_many_containers(body: bytes | bytearray) -> bool:
    """Return whether a body may hold more than `MAX_CONTAINERS` arrays and objects, each of which takes 3 bytes."""
    return len(body) > 3 * MAX_CONTAINERS and body.count(b"[") + body.count(b"{") > MAX_CONTAINERS


def _hash_request(request: Mapping[str, Any], key: bytes) -> Prompt | None:
    """Hash the prefixes of a parsed request's prompt. Return None if it has neither a prompt nor a stored response."""
    conversation = next((request[name] for name in _CONVERSATION_FIELDS if request.get(name)), None)
    previous_id = request.get("previous_response_id")
    previous_response = hash_response_id(previous_id, key) if previous_id and isinstance(previous_id, str) else ""
    if conversation is None and not previous_response:
        return None
    # Chat templates put tools first, wherever they are in the request.
    tools = _encode(json.dumps(request["tools"], ensure_ascii=False)) if request.get("tools") else b""
    text = b"".join([tools, *_flatten([*map(request.get, _PREAMBLE_FIELDS), conversation])])
    # Servers keep separate caches for each model, adapter and salt.
    scope = repr((request.get("model"), request.get("cache_salt"), previous_response))
    hashes = _hash_prefixes(text, key + sha256(_encode(scope)).digest())
    return Prompt(hashes, len(text), previous_response)


def _hash_prefixes(text: bytes, key: bytes) -> tuple[str, ...]:
    """Return the keyed hash of the text up to the end of each whole block."""
    digest = sha256(key)
    digests = []
    for block in _BLOCKS[: bisect(BLOCK_ENDS, len(text))]:
        digest.update(text[block])
        digests.append(digest.digest()[:_HASH_BYTES])
    # A hash needs no padding, so one call can encode them all.
    return tuple(_ENCODED_HASH.findall(b64encode(b"".join(digests)).decode()))


def _flatten(root: Sequence[Any]) -> list[bytes]:
    """Return the text in nested messages and content parts, in order. The order of an object's keys is irrelevant."""
    pieces = []
    pending = list(reversed(root))
    remaining = MAX_VALUES
    while pending and remaining > 0:
        value = pending.pop()
        remaining -= 1
        if isinstance(value, str):
            if not value.startswith(_BILLING_BLOCK) or "\n" in value:
                pieces.append(_encode(value))
        elif isinstance(value, (list, tuple)):
            if value and type(value[0]) is int and (tokens := _pack_token_ids(value)):
                pieces.append(tokens)
            else:
                pending += reversed(value[:remaining])
        elif isinstance(value, (dict, Mapping)):  # the first test is much faster
            kind = value.get("type")
            if isinstance(kind, str) and kind in _MEDIA_TYPES:
                pieces.append(_media_placeholder(value))
            elif "images" in value and isinstance(value["images"], list):  # Ollama's messages hold them as bare base64
                images = [{"type": "base64", "data": image} for image in value["images"][:remaining]]
                pending.append({**value, "images": tuple(images)})
            elif len(value) <= remaining:
                pending += [value[name] for name in sorted(value) if name not in _NOT_PROMPT_KEYS]  # role, then content
    return pieces


def _pack_token_ids(values: Sequence[Any]) -> bytes:
    """Return a tokenized prompt at four bytes per token, like text; empty if these are not token ids."""
    try:
        return array("I", values).tobytes()
    except TypeError, OverflowError:
        return b""


def _media_placeholder(part: Mapping[str, Any]) -> bytes:
    """Return `MEDIA_BYTES` that identify an image, audio clip or file."""
    digest = sha256()
    for name in sorted(part.keys() - _NOT_PROMPT_KEYS):
        value = part[name]
        for field in [value[inner] for inner in sorted(value)] if isinstance(value, Mapping) else [value]:
            if isinstance(field, str):
                digest.update(_encode(field))
    return digest.digest() * (MEDIA_BYTES // digest.digest_size)


def _encode(text: str) -> bytes:
    """Encode text as UTF-8, accepting the lone surrogates that JSON allows."""
    return text.encode("utf-8", "surrogatepass")
