"""The interface of all kinds of leader election."""

from collections.abc import Iterable, Mapping
from typing import Protocol

from trimtab_controller.model.fence import Fence


class Leader(Protocol):
    """Decides whether this controller replica may write."""

    def start(self) -> None:
        """Start competing for leadership in the background."""

    def stop(self) -> None:
        """Give up leadership, so that another replica need not wait for it to expire."""

    def fence(self) -> Fence | None:
        """Return this replica's fencing token, or None if it does not lead."""

    def status(self) -> str:
        """Describe this replica's leadership in one line, for logs and `trimtab status`."""

    def share(self, policies: Iterable[str], groups: Mapping[str, str] | None = None) -> Mapping[str, str]:  # noqa: ARG002 - one replica has all
        """Return which replica handles each policy; an empty name means this one. Call it only between ticks.

        Args:
            groups: by policy, the name of a group whose policies must all be handled by one replica.
        """
        return dict.fromkeys(policies, "")
