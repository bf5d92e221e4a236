"""The policies in force: read anew each tick. A fault stops the policy that has it, whose last good version stays."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from trimtab_controller.errors import Fault, PolicyError
from trimtab_controller.policy.files import read_folder
from trimtab_controller.policy.load import LoadedPolicy, settle
from trimtab_controller.policy.schema import LoadPolicy


@dataclass(frozen=True, slots=True)
class PolicySet:
    """What is in force after one refresh.

    Args:
        loaded: the policies, and how they were written.
        hash: of names and contents of the files that were read; None before there were any.
        faults: what is wrong with the folder as it is now.
        warnings: outdated fields, suspicious values and skipped files.
        changed: whether the folder differs from the refresh before, for better or worse: the time to log.
    """

    loaded: tuple[LoadedPolicy, ...] = ()
    hash: int | None = None
    faults: tuple[Fault, ...] = ()
    warnings: tuple[Fault, ...] = ()
    changed: bool = False

    @property
    def policies(self) -> tuple[LoadPolicy, ...]:
        """The policies alone."""
        return tuple(item.policy for item in self.loaded)

    def stands(self, fault: Fault) -> bool:
        """Whether a last good version of what has this fault is in force: a policy, a file, or the whole folder."""
        if fault.policy:
            return any(policy.key == fault.policy for policy in self.policies)
        return any(fault.file in (item.file, str(Path(item.file).parent)) for item in self.loaded)

    def stopped(self) -> frozenset[str]:
        """Policies that the folder holds and that are not in force; an empty text for a file that does not tell which."""
        keys = {policy.key for policy in self.policies}
        files = {item.file for item in self.loaded}
        return frozenset(
            fault.policy
            for fault in self.faults
            if fault.policy not in keys and (fault.policy or fault.file not in files)
        )


class PolicyStore:
    """The policies of one folder. `current` is replaced whole, so another thread sees the old set or the new one."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._last: Sequence[LoadedPolicy] | None = None
        self.current = PolicySet()

    @property
    def policies(self) -> tuple[LoadPolicy, ...]:
        """The policies in force."""
        return self.current.policies

    def load(self) -> PolicySet:
        """The first load, for who cannot go on without a policy.

        Raises:
            PolicyError: none may be in force; with every fault of every file.
        """
        result = self.refresh()
        if not result.policies:
            # Warnings may explain why there is none: the files were skipped, or hold only budgets.
            skipped = tuple(warning for warning in result.warnings if not warning.line)
            raise PolicyError((*result.faults, *skipped) if result.faults else result.warnings)
        return result

    def recall(self, last: Sequence[LoadedPolicy]) -> None:
        """What was in force before this process began; the next refresh goes by it."""
        places = {item.source.place for item in self.current.loaded}
        self._last = (*self.current.loaded, *(item for item in last if item.source.place not in places))

    def refresh(self) -> PolicySet:
        """Read the folder, and load its policies if a name or a content changed. Never raises on what it finds there."""
        files = read_folder(self._folder)
        content = hash(files)
        if content == self.current.hash and self._last is None:
            self.current = replace(self.current, changed=False)
            return self.current
        loaded = settle(files, self.current.loaded if self._last is None else self._last)
        self._last = None
        self.current = PolicySet(loaded.policies, content, loaded.faults, loaded.warnings, changed=True)
        return self.current
