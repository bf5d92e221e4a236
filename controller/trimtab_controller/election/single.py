"""No election: the one replica of this deployment always leads.

Its epoch is ANY_EPOCH, so that it can follow replicas that had an election, or precede them, without being refused as
too old. It also means that Redis cannot tell two such replicas apart: run one (`replicas: 1`, strategy `Recreate`).
"""

from trimtab_controller.election.protocol import Leader
from trimtab_controller.model.fence import ANY_EPOCH, Fence


class SingleLeader(Leader):
    """A leader without an election, which leads until it is stopped."""

    def __init__(self) -> None:
        self._stopped = False

    def start(self) -> None:
        """Do nothing, since there is no election."""

    def stop(self) -> None:
        """Give up leadership, so that nothing more is written."""
        self._stopped = True

    def fence(self) -> Fence | None:
        """Return a fencing token without an epoch, or None once stopped."""
        return None if self._stopped else Fence(ANY_EPOCH, lambda: not self._stopped)

    def status(self) -> str:
        """Describe this replica's leadership in one line, for logs and `trimtab status`."""
        return "stopped" if self._stopped else "leads (no election)"
