"""The limits and step times of a simulated LLM engine."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class EngineProfile:
    """One model on its GPUs.

    Args:
        overhead_seconds: the part of a step that does not depend on its work.
        decode_token_seconds: computing one output token.
        prefill_token_seconds: computing one input token.
        weights_seconds: reading the weights, as far as that overlaps with computing the tokens.
        context_token_seconds: reading the KV cache of one token of a decoding request.
        attention_pair_seconds: the attention of one input token to one earlier token.
        slots: vLLM's `--max-num-seqs`.
        max_step_tokens: vLLM's `--max-num-batched-tokens`.
        block_tokens: the tokens for which one ID in a request's `blocks` stands.
        plans_ahead: whether a step is planned while the one before it runs, as with vLLM's asynchronous scheduling.
    """

    overhead_seconds: float
    decode_token_seconds: float
    prefill_token_seconds: float
    weights_seconds: float = 0.0
    context_token_seconds: float = 0.0
    attention_pair_seconds: float = 0.0
    slots: int = 256
    max_step_tokens: int = 8192
    kv_cache_tokens: int = 500_000
    block_tokens: int = 512
    plans_ahead: bool = False

    def step_seconds(self, batch_size: int, context_tokens: int, prefill_tokens: int, attention_pairs: float) -> float:
        """Return the duration of a step that decodes a batch with this total context, and prefills some tokens."""
        compute_seconds = self.decode_token_seconds * batch_size + self.prefill_token_seconds * prefill_tokens
        attention_seconds = self.context_token_seconds * context_tokens + self.attention_pair_seconds * attention_pairs
        return self.overhead_seconds + max(self.weights_seconds, compute_seconds) + attention_seconds


QWEN_32B = EngineProfile(
    overhead_seconds=0.0139,
    decode_token_seconds=26e-6,
    prefill_token_seconds=51.5e-6,
    context_token_seconds=42.2e-9,
    attention_pair_seconds=1.62e-9,
    kv_cache_tokens=307_000,
)
"""Qwen3-32B on two H100s. The cache size is an assumption.

The times are fitted to the estimates for vLLM 0.24 of NVIDIA's aiconfigurator-core 0.12.0 (Apache License 2.0).
"""
