"""A one-line description of a failing dependency."""

from collections.abc import Iterable
from typing import Self


class Problem(str):
    """A message such as `Redis: policy models/llm: the limit is no integer`, which also keeps its parts.

    Attributes:
        system: the system, as in `trimtab_controller.model.snapshot.SYSTEMS`.
        policy: the key of the policy whose trouble alone it is; empty when the whole system failed.
        partial: whether there was an answer nevertheless, which only lacks something.
        affected: the policies that use the failing part of the system; empty if that may be any of them.
    """

    __slots__ = ("affected", "partial", "policy", "system")
    system: str
    policy: str
    partial: bool
    affected: frozenset[str]

    def __new__(cls, system: str, message: str, *, policy: str = "", partial: bool = False) -> Self:
        """Build the message from the system's name, the affected policy if any, and the text."""
        line = super().__new__(cls, f"{system}: policy {policy}: {message}" if policy else f"{system}: {message}")
        line.system, line.policy, line.partial = system, policy, partial
        line.affected = frozenset()
        return line

    def limited_to(self, policies: Iterable[str]) -> Problem:
        """Return the same problem as one that concerns only these policies. A policy's own problem stays as it is."""
        if self.policy:
            return self
        limited = Problem(self.system, self.removeprefix(f"{self.system}: "), partial=self.partial)
        limited.affected = frozenset(policies)
        return limited
