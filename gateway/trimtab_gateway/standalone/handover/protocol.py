"""The steps of a handover. Different releases speak this protocol, so it may only gain fields.

1. The successor connects to the control socket, and gets an offer with that socket and a link for the follow-ups.
2. It starts beside the predecessor, on the same ports and private Redis, and says that it is ready.
3. The predecessor confirms, with the descriptors of that Redis. Until then, it has given up nothing.
4. The predecessor stops accepting connections, and closes the channel.

Further successors wait in the control socket's backlog, for whichever gateway accepts next.
"""

import logging
import os
import socket
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from typing import NamedTuple

from trimtab_common.errors import TrimtabError
from trimtab_gateway.standalone.handover.channel import Channel, Message, wait_until_readable

REPLY_SECONDS = 30.0
"""Time for the predecessor to answer. It may itself be starting, or be busy with another successor."""
START_SECONDS = 120.0
"""Time for a successor to become ready, which exceeds the sum of its own timeouts. Others wait meanwhile."""

log = logging.getLogger("gateway")


class HandoverError(TrimtabError):
    """The running gateway cannot be replaced."""

    def __init__(self, cause: str) -> None:
        super().__init__(f"--replace: {cause}; nothing was replaced")


class Offer(NamedTuple):
    """What a gateway holds besides its port.

    Attributes:
        metrics_port: that of `--metrics-listen`, if any.
        state_dir: the resolved folder of the private Redis; empty if there is none.
    """

    pid: int
    metrics_port: int | None
    state_dir: str


class Predecessor:
    """The successor's side of a handover.

    Attributes:
        control: the listening control socket.
        link: the connection for a `BindingLink`.
    """

    def __init__(self, channel: Channel, offer: Message) -> None:
        self._channel = channel
        self.offer = Offer(*(offer.fields[name] for name in Offer._fields))
        self.control = socket.socket(fileno=offer.descriptors[0])
        self.link = socket.socket(fileno=offer.descriptors[1])

    async def take_over(self, state_dir: str) -> list[int]:
        """Have it stop accepting connections, and return the descriptors of its Redis, if that uses `state_dir`.

        Raises:
            HandoverError: it hangs, or has given up waiting.
        """
        with closing(self._channel) as channel:
            channel.send({"ready": True, "pid": os.getpid(), "state_dir": state_dir})
            try:
                reply = await channel.receive(REPLY_SECONDS)
            except TimeoutError:
                raise HandoverError(f"process {self.offer.pid} did not answer within {REPLY_SECONDS:g} s") from None
            if reply is None:  # it was stopped meanwhile
                return []
            if "error" in reply.fields:
                raise HandoverError(reply.fields["error"])
            with suppress(TimeoutError):
                await channel.receive(REPLY_SECONDS)
            return reply.descriptors


def find_predecessor(control_name: str) -> Predecessor | None:
    """Begin a handover with the gateway on a control socket, if there is one. May raise `HandoverError`."""
    with ExitStack() as cleanup:
        connection = cleanup.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
        connection.settimeout(REPLY_SECONDS)
        channel = Channel(connection)
        try:
            connection.connect(control_name)
            if not channel.is_same_user:
                raise HandoverError("the running gateway belongs to another user, so run this command as that user")
            offer = channel.receive_blocking(REPLY_SECONDS)
        except ConnectionError:
            return None
        except TimeoutError, BlockingIOError:
            raise HandoverError(f"the running gateway did not answer within {REPLY_SECONDS:g} s") from None
        if offer is None:
            return None
        cleanup.pop_all()
        return Predecessor(channel, offer)


class Incumbent:
    """The running gateway's side of a handover.

    Args:
        start_link: runs a `BindingLink` on a connection.
        list_redis_descriptors: returns what a successor needs to adopt the private Redis.

    Attributes:
        has_passed_redis: whether a successor has adopted the private Redis.
    """

    def __init__(
        self,
        control: socket.socket,
        offer: Offer,
        start_link: Callable[[socket.socket], object],
        list_redis_descriptors: Callable[[], Sequence[int]],
    ) -> None:
        self._control = control
        self._offer = offer
        self._start_link = start_link
        self._list_redis_descriptors = list_redis_descriptors
        self.has_passed_redis = False

    async def wait_for_successor(self) -> Channel:
        """Return the channel of the first successor that has started. Close it once no connections are accepted."""
        self._control.setblocking(False)
        while True:
            await wait_until_readable(self._control)
            with ExitStack() as cleanup, suppress(BlockingIOError, ConnectionError):
                channel = Channel(cleanup.enter_context(self._control.accept()[0]))
                if channel.is_same_user and self._send_offer(channel):
                    if await self._confirm_when_ready(channel):
                        cleanup.pop_all()
                        return channel
                    log.warning("a successor has failed to start, so this process goes on serving")

    def _send_offer(self, channel: Channel) -> bool:
        """Send the offer, and return whether the successor is still there."""
        own_end, other_end = socket.socketpair()
        self._start_link(own_end)
        with other_end:
            return channel.send(self._offer._asdict(), [self._control.fileno(), other_end.fileno()])

    async def _confirm_when_ready(self, channel: Channel) -> bool:
        """Wait for the successor's start, and return whether it has taken over."""
        try:
            message = await channel.receive(START_SECONDS)
        except TimeoutError:
            channel.send({"error": f"this process did not start within {START_SECONDS:g} s"})
            return False
        if message is None or not message.fields.get("ready"):
            return False
        shares_redis = message.fields["state_dir"] == self._offer.state_dir
        descriptors = self._list_redis_descriptors() if shares_redis else ()
        if not channel.send({"confirmed": True}, descriptors):
            return False
        self.has_passed_redis = bool(descriptors)
        log.info("replaced by process %s; finishing the requests in progress", message.fields["pid"])
        return True
