"""The cache of a server whose slots each hold their own copy of a prompt, such as llama.cpp or Ollama."""

from operator import eq

from trimtab.balancer.prompt import BLOCK_ENDS, Prompt
from trimtab_gateway.pool.server import Engine


def usable_bytes(engine: Engine, prompt: Prompt) -> int:
    """Return how much of a prompt an engine would take from its cache, if it got the request now."""
    cached_bytes = engine.pool.state.cached_bytes(engine.stats, prompt)
    if not (cached_bytes and engine.pool.models.has_slot_caches):
        return cached_bytes
    cache = engine.server.profile.cache
    if cache.shares_prefixes:
        return cached_bytes
    occupied_bytes = _occupied_bytes(engine, prompt)
    if engine.state.batches_ahead:  # the request waits, and then takes over a slot with its prompt
        return min(cached_bytes, occupied_bytes) if cache.is_only_in_slots else cached_bytes
    return 0 if occupied_bytes >= cached_bytes else cached_bytes


def context_bytes(engine: Engine, prompt: Prompt) -> float:
    """Return the size of a prompt and of those that would run beside it. Other gateways' are assumed to be as long."""
    state = engine.state
    if not state.requests:
        return prompt.size_bytes
    own_bytes = sum(sent.prompt_bytes for sent in state.own_requests)
    unknown_requests = max(state.requests - len(state.own_requests), 0.0)
    mean_bytes = (own_bytes + unknown_requests * prompt.size_bytes) / state.requests
    return prompt.size_bytes + mean_bytes * min(state.requests, state.batch_limit - 1.0)


def _occupied_bytes(engine: Engine, prompt: Prompt) -> int:
    """Return the longest prefix that a prompt has in common with a request in flight."""
    # A hash covers all text before it, so equal hashes are always the leading ones.
    matches = (sum(map(eq, sent.hashes, prompt.hashes, strict=False)) for sent in engine.state.own_requests)
    blocks = max(matches, default=0)
    return BLOCK_ENDS[blocks - 1] if blocks else 0
