"""One line about a system that is in trouble, and whose trouble it is."""

from __future__ import annotations

from typing import Self


class Problem(str):
    """A line of text for people: `Redis: policy models/llm: the limit is no integer`.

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
        """The line, made of its parts."""
        line = super().__new__(cls, f"{system}: policy {policy}: {message}" if policy else f"{system}: {message}")
        line.system, line.policy, line.partial = system, policy, partial
        return line
