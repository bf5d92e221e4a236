"""MiniLM in ONNX Runtime, with one compute thread."""

import numpy as np
import onnxruntime
from tokenizers import Tokenizer

PADDING_TOKEN = 0


def load_session(path: str) -> onnxruntime.InferenceSession:
    onnxruntime.disable_telemetry_events()
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    return onnxruntime.InferenceSession(path, options)


class MiniLm:
    def __init__(self, folder: str, weights: str = "onnx/model.onnx") -> None:
        self._session = load_session(f"{folder}/{weights}")
        self._tokenizer = Tokenizer.from_file(f"{folder}/tokenizer.json").compile()

    def embed(self, text: str) -> list[float]:
        tokens = np.array([[token for token in self._tokenizer.encode(text).ids if token != PADDING_TOKEN]], np.int64)
        inputs = {"input_ids": tokens, "attention_mask": np.ones_like(tokens), "token_type_ids": np.zeros_like(tokens)}
        return self._session.run(None, inputs)[0][0].mean(0).tolist()
