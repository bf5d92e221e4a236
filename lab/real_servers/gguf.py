"""Build a tiny Llama model in the GGUF format, version 3. It reads bytes as tokens, and always answers "aaa…"."""

import struct
from math import prod

WIDTH = 64
CONTEXT_TOKENS = 4096
_ALIGNMENT = 32
_TOKENS = ["<unk>", "<s>", "</s>", *(f"<0x{byte:02X}>" for byte in range(256)), "a"]
_TOKEN_TYPES = [2, 3, 3, *[6] * 256, 1]  # unknown, control, byte, normal
_UINT32, _INT32, _FLOAT32, _STRING, _ARRAY = 4, 5, 6, 8, 9


def build_model(name: str) -> bytes:
    """Return the contents of a model file."""
    metadata = _metadata(name)
    shapes = _shapes()
    header = b"GGUF" + struct.pack("<IQQ", 3, len(shapes), len(metadata))
    header += b"".join(_text(key) + value for key, value in metadata.items())
    data = b""
    for tensor, shape in shapes.items():
        header += _text(f"{tensor}.weight") + struct.pack(f"<I{len(shape)}QIQ", len(shape), *shape, 0, len(data))
        data += _weights(tensor, prod(shape))
    return header + bytes(-len(header) % _ALIGNMENT) + data


def _metadata(name: str) -> dict[str, bytes]:
    """Return the encoded values, each after its type."""
    texts = {"general.architecture": "llama", "general.name": name, "tokenizer.ggml.model": "llama"}
    counts = {
        "llama.context_length": CONTEXT_TOKENS,
        "llama.embedding_length": WIDTH,
        "llama.feed_forward_length": WIDTH,
        "llama.block_count": 1,
        "llama.attention.head_count": 1,
        "llama.attention.head_count_kv": 1,
    }
    size = len(_TOKENS)
    return {
        **{key: struct.pack("<I", _STRING) + _text(text) for key, text in texts.items()},
        **{key: struct.pack("<II", _UINT32, count) for key, count in counts.items()},
        "llama.attention.layer_norm_rms_epsilon": struct.pack("<If", _FLOAT32, 1e-5),
        "tokenizer.ggml.tokens": struct.pack("<IIQ", _ARRAY, _STRING, size) + b"".join(map(_text, _TOKENS)),
        "tokenizer.ggml.token_type": struct.pack(f"<IIQ{size}i", _ARRAY, _INT32, size, *_TOKEN_TYPES),
    }


def _shapes() -> dict[str, tuple[int, ...]]:
    """Return the shape of each tensor."""
    matrices = ("attn_q", "attn_k", "attn_v", "attn_output", "ffn_gate", "ffn_up", "ffn_down")
    return {
        **dict.fromkeys(("token_embd", "output"), (WIDTH, len(_TOKENS))),
        **dict.fromkeys(("output_norm", "blk.0.attn_norm", "blk.0.ffn_norm"), (WIDTH,)),
        **{f"blk.0.{matrix}": (WIDTH, WIDTH) for matrix in matrices},
    }


def _weights(tensor: str, count: int) -> bytes:
    """Return weights with which the block does nothing, and only the last token has a positive logit."""
    ones = {"token_embd": count, "output_norm": count, "output": WIDTH}.get(tensor, 0)
    return struct.pack("<f", 0.0) * (count - ones) + struct.pack("<f", 1.0) * ones


def _text(text: str) -> bytes:
    """Encode a string after its length."""
    data = text.encode()
    return struct.pack("<Q", len(data)) + data
