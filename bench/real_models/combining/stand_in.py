"""A stand-in for an embedding model on a GPU. It sleeps instead of computing, and its costs are assumptions.

usage: python stand_in.py PORT
"""

import asyncio
import json
import sys
from array import array
from base64 import b64encode
from collections.abc import Sequence
from hashlib import shake_128

import uvloop
from aiohttp import web

CALL_MS = 12.0
INPUT_MS = 0.1
PADDED_KILOBYTE_MS = 0.2
DIMENSIONS = 1024
MAX_BODY_BYTES = 2**26
_HIGH_BYTES = b"\x3d\xbd" * 128
"""Maps a byte to the high byte of 1/32 or -1/32 in float32, whose other bytes are 0. 1,024 of them have length 1."""


def compute_call_seconds(texts: Sequence[bytes]) -> float:
    """Return the time of a call in which each text is padded to the longest."""
    padded_kilobytes = len(texts) * max(map(len, texts)) / 1000
    return (CALL_MS + INPUT_MS * len(texts) + PADDED_KILOBYTE_MS * padded_kilobytes) / 1000


def embed(text: bytes) -> bytearray:
    """Return a unit vector in little-endian float32, with a text's hash as its signs. Two are about 1.4 apart."""
    vector = bytearray(4 * DIMENSIONS)
    vector[3::4] = shake_128(text).digest(DIMENSIONS).translate(_HIGH_BYTES)
    return vector


def render_response(texts: Sequence[bytes], model: str, *, is_base64: bool) -> str:
    vectors = map(embed, texts)
    outputs = [b64encode(vector).decode() if is_base64 else array("f", vector).tolist() for vector in vectors]
    data = [{"object": "embedding", "index": index, "embedding": output} for index, output in enumerate(outputs)]
    tokens = sum(len(text.split()) for text in texts)
    usage = {"prompt_tokens": tokens, "total_tokens": tokens}
    return json.dumps({"object": "list", "data": data, "model": model, "usage": usage})


def build_app() -> web.Application:
    """Serve OpenAI's `/v1/embeddings`, one call at a time."""
    device = asyncio.Lock()

    async def create_embeddings(request: web.Request) -> web.Response:
        body = await request.json()
        inputs = [body["input"]] if isinstance(body["input"], str) else body["input"]
        texts = [text.encode() for text in inputs]
        async with device:
            await asyncio.sleep(compute_call_seconds(texts))
        is_base64 = body.get("encoding_format") == "base64"
        return web.json_response(text=render_response(texts, body["model"], is_base64=is_base64))

    async def report_health(_: web.Request) -> web.Response:
        return web.json_response({})

    app = web.Application(client_max_size=MAX_BODY_BYTES)
    app.add_routes([web.post("/v1/embeddings", create_embeddings), web.get("/health", report_health)])
    return app


if __name__ == "__main__":
    web.run_app(build_app(), host="127.0.0.1", port=int(sys.argv[1]), access_log=None, loop=uvloop.new_event_loop())
