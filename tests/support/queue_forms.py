"""One blocking interface over the threaded and the asyncio client, so that each test runs against both.

with open_queue(form, "a/b", redis=url) as queue, Worker(queue, handler, concurrency=2):
    assert queue.wait(queue.enqueue(b"x")) == b"result"
"""

import asyncio
import contextlib
import inspect
import threading
from concurrent.futures import Future, ThreadPoolExecutor

from redis import RedisError

from trimtab import AsyncRequestQueue, RequestQueue

FORMS = ("threads", "asyncio")
MAX_BLOCKING_HANDLERS = 32
"""Threads for the handlers that block under the asyncio worker. The default depends on the number of cores."""


class LoopThread:
    """An event loop in a thread of its own, so that its tasks keep running while the test blocks."""

    def __init__(self, loop_factory=asyncio.new_event_loop):
        self._started = threading.Event()
        self._thread = threading.Thread(target=self._run, args=(loop_factory,), name="event-loop", daemon=True)
        self._thread.start()
        self._started.wait()

    def _run(self, loop_factory):
        asyncio.run(self._serve(), loop_factory=loop_factory)

    async def _serve(self):
        self.loop = asyncio.get_running_loop()
        self.loop.set_default_executor(ThreadPoolExecutor(MAX_BLOCKING_HANDLERS))
        self._closing = asyncio.Event()
        self._started.set()
        await self._closing.wait()

    def submit(self, coroutine) -> Future:
        """Start a coroutine as a task. Cancelling the future cancels the task."""
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop)

    def run(self, awaitable):
        """Return the result of an awaitable. The loop keeps no reference to it, as the queue tracks jobs weakly."""
        results = []

        async def collect():
            results.append(await awaitable)

        self.submit(collect()).result()
        return results.pop()

    def close(self):
        """Cancel the remaining tasks and close the loop."""
        self.loop.call_soon_threadsafe(self._closing.set)
        self._thread.join()


class BlockingQueue:
    """An `AsyncRequestQueue` with the blocking methods of `RequestQueue`. Any thread may call them."""

    def __init__(self, policy, loop_thread, **options):
        self.loop_thread = loop_thread
        self.async_queue = AsyncRequestQueue(policy, **options)

    def __getattr__(self, name):
        attribute = getattr(self.async_queue, name)
        if not inspect.iscoroutinefunction(attribute):
            return attribute
        return lambda *args, **options: self.loop_thread.run(attribute(*args, **options))


@contextlib.contextmanager
def open_queue(form, policy, *, loop_thread=None, **options):
    """Yield a queue of the given form, and close it afterwards."""
    with contextlib.ExitStack() as stack:
        if form == "threads":
            queue = RequestQueue(policy, **options)
        else:
            loop_thread = loop_thread or stack.enter_context(contextlib.closing(LoopThread()))
            queue = BlockingQueue(policy, loop_thread, **options)
        yield stack.enter_context(contextlib.closing(queue))


def disconnect_clients(server):
    """Drop all connections, so that the threads of a closed queue end now rather than at their next poll."""
    with contextlib.suppress(RedisError), server.client() as client:
        client.client_kill_filter(_type="pubsub")
        client.client_kill_filter(_type="normal", skipme=True)


def stop_renewing(queue):
    """Stop renewing the leases that a queue holds, as if its process had been killed."""
    queue._lease_renewer._held.clear()


class Worker:
    """`queue.work` in the background. `finished` is a future of its outcome.

    Args:
        handler: a plain function. Under asyncio it may also be a coroutine function.
        concurrency: threads, or concurrent tasks.
        blocks: the handler blocks, so under asyncio it runs in a thread.
    """

    def __init__(self, queue, handler, *, concurrency=1, blocks=False, **options):
        self._queue = queue
        self._handler = handler
        self._blocks = blocks
        self._options = {"signals": False, **options}
        self._concurrency = concurrency
        self._stop = asyncio.Event() if isinstance(queue, BlockingQueue) else threading.Event()

    def start(self):
        """Start taking jobs."""
        if isinstance(self._queue, BlockingQueue):
            work = self._queue.async_queue.work(
                self._handle_async, concurrency=self._concurrency, stop=self._stop, **self._options
            )
            self.finished = self._queue.loop_thread.submit(work)
            return
        pool = ThreadPoolExecutor(1)
        self.finished = pool.submit(
            self._queue.work, self._handler, threads=self._concurrency, stop=self._stop, **self._options
        )
        pool.shutdown(wait=False)

    async def _handle_async(self, job):
        if self._blocks:
            return await asyncio.to_thread(self._handler, job)
        await asyncio.sleep(0)
        result = self._handler(job)
        return await result if inspect.iscoroutine(result) else result

    def request_stop(self):
        """Set the worker's `stop` event. A handler may call this."""
        if isinstance(self._queue, BlockingQueue):
            self._queue.loop_thread.loop.call_soon_threadsafe(self._stop.set)
        else:
            self._stop.set()

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, kind, *_):
        already_finished = self.finished.done()
        self.request_stop()
        if kind is None and not already_finished:
            self.finished.result()
