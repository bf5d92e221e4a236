"""The simulated LLM server that the demo and the LLM benchmarks share."""

from lab.llm.prompts import BLOCK_TOKENS
from lab.sim.profile import ServerProfile

PROFILE = ServerProfile(
    step_curve=((0, 0.019), (64, 0.0286)),
    input_tokens=1.0,  # only enables the prefill phase, because each request has its own length
    prefill_seconds_per_token=1 / 6000,
    max_batch_size=64,
    kv_cache_tokens=500_000,
    cache_block_tokens=BLOCK_TOKENS,
    ttft_slo_seconds=5.0,
    itl_slo_seconds=0.1,
)
