"""What programs do by mistake, or in passing: a clear word at once, or the usual result."""

import asyncio
import multiprocessing

import pytest

from trimtab import AsyncRequestQueue, RequestDead, RequestQueue

pytestmark = pytest.mark.integration


async def coroutine_function(_):
    return b""


def test_pickled_queue_keeps_its_settings(server, policy):
    with RequestQueue(policy, server.url, name="letters") as queue:
        with multiprocessing.get_context("spawn").Pool(1) as pool:
            names = pool.map(queue.enqueue, [b"one", b"two"])
        assert [job.id for job in queue.take(2)] == names


def test_a_coroutine_function_is_refused_by_the_queue_for_threads(server, policy):
    with RequestQueue(policy, server.url) as queue, pytest.raises(TypeError, match="AsyncRequestQueue"):
        queue.work(coroutine_function)


def test_async_queue_reports_a_handler_that_is_not_a_coroutine(server, policy):
    async def main():
        async with AsyncRequestQueue(policy, server.url, max_attempts=1) as queue:
            name = await queue.enqueue(b"")
            work = asyncio.create_task(queue.work(lambda _: b""))
            with pytest.raises(RequestDead, match="async def"):
                await queue.wait(name)
            work.cancel()

    asyncio.run(main())


@pytest.mark.parametrize("name", [5, b"order-5"], ids=["number", "bytes"])
def test_non_string_request_id_raises_type_error(make, name):
    with pytest.raises(TypeError, match=r"id .* must be a string"):
        make().enqueue(b"", id=name)
