"""Applies handovers to one gateway: that from its predecessor, and that to its successor."""

import asyncio
import logging
import os
import socket
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, cast

from trimtab_gateway.envoy.shutdown import DRAIN_SECONDS, HOW_TO_STOP, POLL_SECONDS
from trimtab_gateway.server import PickerServer
from trimtab_gateway.standalone.handover.binding_link import BindingLink
from trimtab_gateway.standalone.handover.channel import Channel
from trimtab_gateway.standalone.handover.ports import PortClaim, bind_metrics
from trimtab_gateway.standalone.handover.protocol import REPLY_SECONDS, HandoverError, Incumbent, Offer

if TYPE_CHECKING:
    from trimtab_gateway.jobs.supervisor import JobSupervisor

log = logging.getLogger("gateway")


class Succession:
    """Holds what passes between gateways, other than Envoy's port.

    Attributes:
        metrics_port: that of `--metrics-listen`, if any.
        is_replaced: whether a successor has taken over.
        stopping: set once this gateway is stopped, or a successor that is stopped has finished its work.
    """

    def __init__(self, claim: PortClaim, picker: PickerServer) -> None:
        self.stopping = asyncio.Event()
        self._control = claim.control
        self._predecessor = claim.predecessor
        self._picker = picker
        self._jobs = cast("JobSupervisor | None", picker.directory.shared.jobs)
        self._redis = self._jobs.private_redis if self._jobs else None
        self._state_dir = str(self._redis.folder.resolve()) if self._redis else ""
        self._link = self._start_link(claim.predecessor.link) if claim.predecessor else None
        self._has_taken_over = False
        self._metrics = ExitStack()
        self._channel: Channel | None = None
        self.metrics_port: int | None = None
        self.is_replaced = False
        if self._jobs and self._predecessor:
            self._jobs.set_standby(True)

    def publish_metrics(self, address: str) -> None:
        """Serve the picker's metrics and dashboard at HOST:PORT too, until `close`. May raise `ListenError`."""
        server = self._picker.status_server.mirror(bind_metrics(address, self._predecessor))
        server.start()
        self._metrics.callback(server.stop)
        self.metrics_port = server.port

    async def prepare(self) -> None:
        """Return once this gateway can serve any predecessor's clients. May raise `HandoverError`."""
        if self._link is None:
            return
        if self._jobs and not self._jobs.is_listening:
            raise HandoverError("the jobs process did not start")
        try:
            await asyncio.wait_for(self._link.copied.wait(), REPLY_SECONDS)
        except TimeoutError:
            raise HandoverError(f"the running gateway did not send its follow-ups within {REPLY_SECONDS:g} s") from None

    async def take_over(self) -> None:
        """Replace any predecessor, once Envoy listens. May raise `TrimtabError`."""
        if self._predecessor is None:
            return
        redis_descriptors = await self._predecessor.take_over(self._state_dir)
        self._has_taken_over = True
        if self._jobs:
            await self._jobs.take_over(redis_descriptors, self._picker.tasks)
        offer = self._predecessor.offer
        log.info("replaced process %s, which exits after its last response", offer.pid)
        if offer.state_dir not in ("", self._state_dir):
            log.warning("the jobs in %s are no longer served; they need --jobs and that --state-dir", offer.state_dir)

    async def wait_for_successor(self) -> None:
        """Return once a successor has taken over. It reports its start after `close`."""
        if self._control is None:
            await asyncio.Event().wait()
            return
        offer = Offer(os.getpid(), self.metrics_port, self._state_dir)
        incumbent = Incumbent(self._control, offer, self._start_link, self._list_redis_descriptors)
        self._channel = await incumbent.wait_for_successor()
        self.is_replaced = True
        if self._jobs:
            self._jobs.set_standby(True)
            if incumbent.has_passed_redis:
                self._jobs.disown_redis()

    def refuse_successors(self) -> None:
        """Give up the control socket, so that another gateway can start as soon as the port is free."""
        if self._control:
            self._control.close()

    async def pass_on_stop(self, may_close_streams: Callable[[], bool]) -> None:
        """Once the condition holds, tell the replaced gateway that it need not keep its idle streams any longer."""
        while link := self._running_predecessor():
            if may_close_streams():
                link.announce_stop()
                return
            await asyncio.sleep(POLL_SECONDS)

    async def wait_for_predecessor(self) -> None:
        """Outlast the replaced gateway, which needs the private Redis, and which systemd would otherwise kill."""
        if link := self._running_predecessor():
            hint = f"; {HOW_TO_STOP}" if self.stopping.is_set() else ""
            log.info("waiting for the replaced process to finish its requests%s", hint)
            with suppress(TimeoutError):
                async with asyncio.timeout(DRAIN_SECONDS):
                    await link.closed.wait()

    def _running_predecessor(self) -> BindingLink | None:
        """Return the link to the replaced gateway, unless that has ended."""
        link = self._link
        return link if self._has_taken_over and link is not None and not link.closed.is_set() else None

    def close(self) -> None:
        """Close the port of the metrics, and tell any successor that it now gets all connections."""
        self._metrics.close()
        if self._channel:
            self._channel.close()

    def _list_redis_descriptors(self) -> list[int]:
        return self._redis.descriptors if self._redis else []

    def _start_link(self, connection: socket.socket) -> BindingLink:
        link = BindingLink(connection, self._picker.directory.shared.bindings, self.stopping.set)
        self._picker.tasks.start(link.run)
        return link
