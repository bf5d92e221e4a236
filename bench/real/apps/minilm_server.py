"""Serve MiniLM's embeddings behind FastAPI, one request at a time, as on one GPU.

usage: python minilm_server.py FOLDER PORT
"""

import sys
import threading

import numpy as np
import onnxruntime
import uvicorn
from fastapi import FastAPI
from fastapi.responses import JSONResponse
from tokenizers import Tokenizer

PADDING_TOKEN = 0

folder, port = sys.argv[1:]
onnxruntime.disable_telemetry_events()
options = onnxruntime.SessionOptions()
options.intra_op_num_threads = 1
model = onnxruntime.InferenceSession(f"{folder}/onnx/model.onnx", options)
tokenizer = Tokenizer.from_file(f"{folder}/tokenizer.json").compile()
device = threading.Lock()
app = FastAPI()


def embed_text(text: str) -> list[float]:
    tokens = np.array([[token for token in tokenizer.encode(text).ids if token != PADDING_TOKEN]], np.int64)
    inputs = {"input_ids": tokens, "attention_mask": np.ones_like(tokens), "token_type_ids": np.zeros_like(tokens)}
    return model.run(None, inputs)[0][0].mean(0).tolist()


@app.get("/health")
async def report_health() -> dict[str, str]:
    return {}


@app.post("/embed")
def embed(body: dict[str, list[str]]) -> JSONResponse:
    with device:
        return JSONResponse([embed_text(text) for text in body["inputs"]])


uvicorn.run(app, host="127.0.0.1", port=int(port), log_level="warning")
