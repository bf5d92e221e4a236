"""What every way of leading offers."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Protocol

from trimtab_controller.model.fence import Fence


class Leader(Protocol):
    """Who may act."""

    def start(self) -> None:
        """Begin to compete, in the background."""

    def stop(self) -> None:
        """Give the lead back, so that another replica need not wait for it to expire."""

    def fence(self) -> Fence | None:
        """The right to act; None when another replica has it."""

    def status(self) -> str:
        """One line for logs and `status`."""

    def share(self, policies: Iterable[str]) -> Mapping[str, str]:
        """Which replica looks after each of these policies; empty for this one. Call it between two ticks: the answer changes only here."""
        return dict.fromkeys(policies, "")
