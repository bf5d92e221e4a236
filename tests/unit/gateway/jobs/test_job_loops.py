"""The background tasks of the jobs process outlive the failures that they expect."""

import asyncio
import logging
from unittest.mock import AsyncMock

import pytest

from trimtab.errors import QueueUnavailable, RedisFull
from trimtab_common.jobs.records import UnknownFormat
from trimtab_gateway.jobs import loops, process
from trimtab_gateway.jobs.options import JobOptions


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


@pytest.mark.parametrize("unreadable", ["batch_a.1", "job_a"], ids=["a batch", "a job with a webhook"])
@pytest.mark.parametrize("error", [UnknownFormat("version 9"), RedisFull("webhooks", 0)], ids=["later release", "full"])
def test_an_ending_that_cannot_be_passed_on_is_kept_and_holds_up_no_other(unreadable, error, monkeypatch):
    async def pass_on(_policy, group_id, *_):
        if unreadable.startswith(group_id):
            raise error

    readable = ["batch_b.1", "batch_b.2", "job_b"]
    storage = AsyncMock(**{"find_ended.return_value": [unreadable, *readable]})
    storage.index = lambda _: AsyncMock()
    monkeypatch.setattr(process, "Storage", lambda *_: storage)
    for name in ("Gateway", "Webhooks", "BatchStore", "Contents", "BatchRunner"):
        monkeypatch.setattr(process, name, lambda *_: AsyncMock(collect=pass_on, announce=pass_on))
    service = process.JobService(JobOptions(), asyncio.Event())
    with pytest.raises(type(error)):
        asyncio.run(service._pass_on_endings("models/a"))
    storage.acknowledge.assert_awaited_once_with("models/a", readable)
