"""A one-line description of a failing dependency."""

from typing import Self


class Problem(str):
    """A message such as `Redis: policy models/llm: the limit is no integer`, which also keeps its parts.

    Attributes:
        system: the system, as in `trimtab_controller.model.snapshot.SYSTEMS`.
        policy: the key of the policy whose trouble alone it is; empty when the whole system failed.
        partial: whether there was an answer nevertheless, which only lacks something.
    """

    __slots__ = ("partial", "policy", "system")
    system: str
    policy: str
    partial: bool

    def __new__(cls, system: str, message: str, *, policy: str = "", partial: bool = False) -> Self:
        """Build the message from the system's name, the affected policy if any, and the text."""
        line = super().__new__(cls, f"{system}: policy {policy}: {message}" if policy else f"{system}: {message}")
        line.system, line.policy, line.partial = system, policy, partial
        return line
