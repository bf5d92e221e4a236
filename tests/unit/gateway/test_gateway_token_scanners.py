"""Token counts do not depend on where a response's chunks end."""

import pytest
from support.token_events import split

from trimtab_gateway.envoy.token_counts import EventCounter, UsageScanner


@pytest.mark.parametrize("size", [1, 5, 7])
@pytest.mark.parametrize("event", [b"data: {}\n\n", b'event: a\r\ndata:"data:"\r\n\r\n'], ids=["plain", "typed"])
def test_a_stream_is_reported_four_times(event, size):
    assert list(filter(None, map(EventCounter().scan, split(300 * event, size)))) == [8, 16, 64, 256]


def test_a_chunk_with_many_events_is_reported_once_with_all_of_them():
    assert list(map(EventCounter().scan, [20 * b"data: {}\n\n"] * 2)) == [20, 0]


@pytest.mark.parametrize("size", [1, 7, 1000])
def test_the_usage_is_reported_once_with_all_its_digits(size):
    body = b'{"max_output_tokens": 9, "usage": {"completion_tokens" : 1234, "total_tokens": 1300}}'
    assert list(filter(None, map(UsageScanner().scan, split(body, size)))) == [1234]
