"""The simulated transfer of KV blocks between two engines."""

import pytest

from bench.disaggregation.servers import TransferEngine
from bench.disaggregation.workloads import PROFILE
from lab.sim.engine import Request

TOKENS = 6400
BLOCKS = range(TOKENS // PROFILE.block_tokens)


@pytest.mark.parametrize(("has_expired", "ttft_seconds"), [(False, 0.02), (True, 1.14)], ids=["pinned", "expired"])
def test_decode_engine_skips_the_prefill_only_while_its_blocks_are_pinned(has_expired, ttft_seconds):
    source = TransferEngine()
    prefill = Request(0.0, TOKENS, 1, BLOCKS)
    source.exports.add(prefill)
    source.submit(prefill)
    source.advance_to(10.0)
    assert source.gauges.kv_usage == pytest.approx(TOKENS / PROFILE.kv_cache_tokens)
    if has_expired:
        source.end_lease(prefill)

    target = TransferEngine()
    answer = Request(0.0, TOKENS, 10, BLOCKS)
    target.imports[answer] = (source, prefill)
    target.submit(answer)
    target.advance_to(10.0)

    assert answer.first_token_at == pytest.approx(ttft_seconds, abs=0.01)
    assert source.gauges.kv_usage == 0
