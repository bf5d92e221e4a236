"""The connection on which asyncio callers wait for results is replaced only if it is dead."""

import asyncio
import contextlib
from types import SimpleNamespace

import pytest

from lab.clock import VirtualEventLoop
from trimtab._subscription import CONFIRM_SECONDS
from trimtab.queue.async_transport import ResultSubscriber


class SlowSender:
    """A connection whose SUBSCRIBE returns only after its reply has arrived, as on a busy event loop."""

    def __init__(self):
        self.replies = []
        self.is_alive = True
        self.was_closed = False

    async def subscribe(self, *names):
        if self.is_alive:
            self.replies += [{"type": "subscribe", "channel": name} for name in names]
        await asyncio.sleep(0.5)

    async def get_message(self, **_):
        await asyncio.sleep(0.1)
        return self.replies.pop(0) if self.replies else None

    async def unsubscribe(self, _):
        pass

    async def aclose(self):
        self.was_closed = True


@pytest.mark.parametrize("is_alive", [True, False], ids=["confirmed during the send", "never confirmed"])
def test_only_an_unconfirmed_subscription_is_replaced(clock, is_alive):
    connection = SlowSender()
    subscriber = ResultSubscriber(SimpleNamespace(client=SimpleNamespace(pubsub=lambda: connection)), "waiters:", 5)

    async def wait_for_two_results():
        async with subscriber.subscription("first"):
            connection.is_alive = is_alive
            async with subscriber.subscription("second"):
                await asyncio.sleep(2 * CONFIRM_SECONDS)
        was_replaced = connection.was_closed
        await subscriber.close()
        return was_replaced

    with contextlib.closing(VirtualEventLoop(clock, auto_advance=True)) as loop:
        assert loop.run_until_complete(wait_for_two_results()) is not is_alive
