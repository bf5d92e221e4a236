"""Serve MiniLM at OpenAI's `/v1/embeddings`, one request at a time. A request's texts run as one padded batch.

usage: python openai_minilm_server.py FOLDER PORT
"""

import base64
import sys
import threading

import numpy as np
import uvicorn
from fastapi import FastAPI
from fastapi.responses import JSONResponse
from minilm_model import load_session
from tokenizers import Tokenizer

MAX_TOKENS = 256

folder, port = sys.argv[1:]
session = load_session(f"{folder}/onnx/model.onnx")
settings = Tokenizer.from_file(f"{folder}/tokenizer.json")
settings.padding = settings.truncation = None  # the file fixes every text at 128 tokens
tokenizer = settings.compile()
device = threading.Lock()
app = FastAPI()


def embed_batch(texts):
    """Return each text's unit vector, and the number of tokens."""
    rows = [tokenizer.encode(text).ids[:MAX_TOKENS] for text in texts]
    tokens = np.zeros((len(rows), max(map(len, rows))), np.int64)
    for padded, row in zip(tokens, rows, strict=True):
        padded[: len(row)] = row
    mask = (tokens != 0).astype(np.int64)
    hidden = session.run(None, {"input_ids": tokens, "attention_mask": mask, "token_type_ids": np.zeros_like(tokens)})
    sums = (hidden[0] * mask[..., None].astype(np.float32)).sum(1)
    return sums / np.linalg.norm(sums, axis=1, keepdims=True), int(mask.sum())


@app.get("/health")
async def report_health() -> dict[str, str]:
    return {}


@app.post("/v1/embeddings")
def embed(body: dict) -> JSONResponse:
    texts = [body["input"]] if isinstance(body["input"], str) else body["input"]
    with device:
        vectors, tokens = embed_batch(texts)
    if body.get("encoding_format") == "base64":
        outputs = [base64.b64encode(vector.tobytes()).decode() for vector in vectors]
    else:
        outputs = vectors.tolist()
    data = [{"object": "embedding", "index": index, "embedding": output} for index, output in enumerate(outputs)]
    usage = {"prompt_tokens": tokens, "total_tokens": tokens}
    return JSONResponse({"object": "list", "data": data, "model": body["model"], "usage": usage})


uvicorn.run(app, host="127.0.0.1", port=int(port), log_level="warning", timeout_keep_alive=120)
