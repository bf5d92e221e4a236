"""The background tasks of the jobs process outlive the failures that they expect."""

import asyncio
import logging

import pytest

from trimtab.errors import QueueUnavailable
from trimtab_gateway.jobs import loops
from trimtab_gateway.jobs.formats import UnknownFormat


@pytest.mark.parametrize(
    "error",
    [QueueUnavailable("Redis is down"), UnknownFormat("a later release stored it")],
    ids=["an outage", "data of a later release"],
)
def test_a_failing_step_is_repeated_and_logged_once_until_an_unexpected_error_ends_it(error, monkeypatch, caplog):
    monkeypatch.setattr(loops, "POLL_SECONDS", 0)
    outcomes = [error, error, None, RuntimeError("a bug")]

    async def step():
        if outcome := outcomes.pop(0):
            raise outcome
        return False

    with caplog.at_level(logging.INFO, "gateway"), pytest.raises(RuntimeError, match="a bug"):
        asyncio.run(loops.repeat("read", step))
    assert caplog.messages == [f"jobs: cannot read, and will keep trying: {error}", "jobs: can read again"]
