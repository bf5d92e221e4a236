"""Turn the block IDs of a trace into the body of a chat request.

Each word of four bytes is one token. Prompts have their full size, because routers treat short prefixes differently.
"""

import json
import random
import string
from collections.abc import Iterable, Sequence
from functools import lru_cache
from hashlib import blake2b

MODEL = "simulated"
BLOCK_TOKENS = 512
"""The block size of the traces, and of the servers' prefix caches."""
WORD_BYTES = 4
BLOCK_WORDS = 64
"""The block size of the servers that hash the text of a prompt."""
BLOCK_BYTES = BLOCK_WORDS * WORD_BYTES
TRACE_BLOCK_BYTES = BLOCK_TOKENS * WORD_BYTES
BYTE_TO_LETTER = (string.ascii_letters * 5)[:256].encode()


def chain_blocks(labels: Iterable[object], namespace: str) -> tuple[int, ...]:
    """Return block IDs that are equal exactly where the namespace and all labels so far are equal."""
    digest = blake2b(namespace.encode(), digest_size=8)
    blocks = []
    for label in labels:
        digest.update(f"/{label}".encode())
        blocks.append(int.from_bytes(digest.digest()))
    return tuple(blocks)


@lru_cache(maxsize=50_000)
def block_text(block: int, words: int = BLOCK_WORDS) -> str:
    """Return the random words that stand for a block."""
    letters = bytearray(random.Random(block).randbytes(words * WORD_BYTES).translate(BYTE_TO_LETTER))  # noqa: S311 - test data
    letters[WORD_BYTES - 1 :: WORD_BYTES] = b" " * words
    return letters.decode()


def chat_body(
    request_id: int,
    blocks: Sequence[int],
    input_tokens: int,
    output_tokens: int,
    *,
    answer_block: int | None = None,
) -> bytes:
    """Build a streaming chat request. Its ID travels as `seed`, which routers forward and do not route by.

    Args:
        answer_block: makes the first word of this block an assistant message. The turns of a session keep their common
            prefix if all later ones name the first block that its first turn did not fill.
    """
    words = max(input_tokens, 2)
    text = "".join(block_text(block, BLOCK_TOKENS) for block in blocks)[: words * WORD_BYTES]
    system_bytes = min(TRACE_BLOCK_BYTES, len(text) - WORD_BYTES)
    messages = [{"role": "system", "content": text[:system_bytes]}, {"role": "user", "content": text[system_bytes:]}]
    if answer_block is not None:
        start = max(min(answer_block * TRACE_BLOCK_BYTES, len(text) - 2 * WORD_BYTES), system_bytes)
        messages[1:] = [
            {"role": "user", "content": text[system_bytes:start]},
            {"role": "assistant", "content": text[start : start + WORD_BYTES]},
            {"role": "user", "content": text[start + WORD_BYTES :]},
        ]
    options = {"max_tokens": output_tokens, "stream": True, "seed": request_id}
    return json.dumps({"model": MODEL, "messages": messages, **options}).encode()


def tokenize(body: bytes) -> list[int]:
    """Return one token ID for each word of a chat request."""
    text = "".join(message["content"] for message in json.loads(body)["messages"])
    # The first two letters of a word give an ID with as many digits as a real tokenizer's.
    return memoryview(text.encode()).cast("H")[:: WORD_BYTES // 2].tolist()
