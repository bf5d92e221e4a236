"""Applies a scene's events to its servers."""

import asyncio
from collections.abc import Sequence
from functools import partial

from lab.models.servers.calls import Call
from lab.models.servers.plain import Server, State, Work
from lab.simulations.gateway.scenes import Scene

FAULTS = {"restart_at": State.CRASHED, "hang_at": State.HANGING, "fail_at": State.FAILING, "slow_at": State.SLOW}
STATE_AFTER = FAULTS | {"join_at": State.HEALTHY, "leave_at": State.UNLISTED}
BUSY_DEPARTURES = {"drain_at": State.UNLISTED, "vanish_at": State.VANISHED}
LONG_REQUEST_SECONDS = 90.0
"""What is added to the request that a server has open when it drains or vanishes."""
DEPARTURE_DELAY_SECONDS = 0.5
"""From the start of that request to the departure."""


class Events:
    """Ties each event to a request's number, so that it also has its place in a closed loop."""

    def __init__(self, scene: Scene, servers: Sequence[Server], run_seconds: float) -> None:
        self._loop = asyncio.get_running_loop()
        self._scene = scene
        self._servers = servers
        self._fault_seconds = scene.fault_share * run_seconds
        self._server_of = dict(zip(scene.server_events, servers, strict=False))
        if scene.join_at:
            self._server_of["join_at"].state = State.ABSENT
        if scene.error_page_at and scene.starts_with_error_page:
            self._server_of["error_page_at"].state = State.ERROR_PAGE

    def apply_before(self, call: Call) -> None:
        """Start the events that are due with this request."""
        scene = self._scene
        for event, server in self._server_of.items():
            if call.number == int(getattr(scene, event) * scene.requests):
                self._start(event, server)
        if scene.outage_at and call.number == int(scene.outage_at * scene.requests):
            self._set_outage(True)
            self._loop.call_later(scene.work_seconds, self._set_outage, False)

    def _start(self, event: str, server: Server) -> None:
        if event in BUSY_DEPARTURES:
            server.on_start = partial(self._depart_during, server, BUSY_DEPARTURES[event])
        elif event == "error_page_at":
            self._depart(server, State.ERROR_PAGE)
        else:
            self._change_state(event, server)

    def _depart_during(self, server: Server, state: State, work: Work) -> None:
        """Make a request long, and have its server leave while it runs."""
        server.on_start = lambda _: None
        work.remaining_seconds += LONG_REQUEST_SECONDS
        self._loop.call_later(DEPARTURE_DELAY_SECONDS, self._depart, server, state)

    def _depart(self, server: Server, state: State) -> None:
        server.set_state(state)
        if self._scene.absence_seconds:
            self._loop.call_later(self._scene.absence_seconds, server.set_state, State.HEALTHY)

    def _change_state(self, event: str, server: Server) -> None:
        scene = self._scene
        server.set_state(STATE_AFTER[event])
        if event == "restart_at" and scene.kind != "swap":
            may_shrink = server.slots > 1 and not scene.states_slots
            server.slots = server.slots // 2 if may_shrink else 2 * server.slots
        if event in FAULTS and scene.fault_share < 1:
            self._loop.call_later(self._fault_seconds, server.set_state, State.HEALTHY)

    def _set_outage(self, has_outage: bool) -> None:
        for server in self._servers:
            server.has_outage = has_outage
