"""Watches for healthy servers that have a free slot while work for them waits."""

from collections.abc import Iterable, Sequence

from lab.soak.checks import RECOVERY_SECONDS, Episode
from lab.soak.faults import KINDS
from lab.soak.server import Server
from lab.soak.traffic import Call

MAX_IDLE_SECONDS = 6.0
"""How long a server may have a free slot beside waiting work. This covers the discovery of a new pod."""
TRANSIT_SECONDS = 1.0
"""A younger call may only be on its way."""


class IdleSlots:
    """The check for one service.

    Attributes:
        violations: the first for each server.
    """

    def __init__(self, episodes: Sequence[Episode]) -> None:
        self._episodes = episodes
        self._idle_since: dict[str, float] = {}
        self.violations: dict[str, str] = {}

    def sample(self, servers: Iterable[Server], calls: Iterable[Call], now: float) -> None:
        """Take in the service's ready servers and its calls."""
        recent = [each for each in self._episodes if now < each.ended_at + RECOVERY_SECONDS]
        held = (call for call in calls if call.is_waiting and now - call.started_at > TRANSIT_SECONDS)
        waiting = [call for call in held if not any(each.excuses(call) for each in recent)]
        # Without the controller or Redis, the limit and the shares of the slots do not follow the fleet.
        if not waiting or any(KINDS[each.fault.kind].target != "SERVICE" for each in recent):
            self._idle_since.clear()
            return
        faulty = {address for each in recent for address in each.servers}
        self._idle_since = {
            server.address: max(self._idle_since.get(server.address, now), server.full_at)
            for server in servers
            if not server.is_full and server.address not in faulty
        }
        for address, since in self._idle_since.items():
            if now - since > MAX_IDLE_SECONDS:
                self.violations.setdefault(address, f"{address} has had a free slot since {since:.0f}: {waiting[0]}")
