"""Run all-MiniLM-L6-v2 in ONNX Runtime, to avoid gigabytes of PyTorch. Stands in for `SentenceTransformer(...)`."""

import numpy as np
from huggingface_hub import hf_hub_download
from onnxruntime import InferenceSession, SessionOptions
from tokenizers import Tokenizer

MODEL = "Xenova/all-MiniLM-L6-v2"
OPTIONS = SessionOptions()
OPTIONS.intra_op_num_threads = 1  # three replicas share this machine
SESSION = InferenceSession(hf_hub_download(MODEL, "onnx/model.onnx"), OPTIONS)
TOKENS = Tokenizer.from_file(hf_hub_download(MODEL, "tokenizer.json"))
TOKENS.no_padding()


def embed(text: str) -> np.ndarray:
    """Return the text's embedding, a unit vector of 384 dimensions."""
    tokens = TOKENS.encode(text)
    inputs = {"input_ids": [tokens.ids], "attention_mask": [tokens.attention_mask], "token_type_ids": [tokens.type_ids]}
    mean = SESSION.run(None, inputs)[0][0].mean(0)
    return mean / np.linalg.norm(mean)
