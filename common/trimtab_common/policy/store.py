"""The active policies, reloaded on every tick. A policy that becomes invalid keeps its last good version."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from trimtab_common.errors import Fault, PolicyError
from trimtab_common.policy.files import read_folder
from trimtab_common.policy.load import GPU_POOL, LoadedPolicy, load_files
from trimtab_common.policy.schema import LoadPolicy


@dataclass(frozen=True, slots=True)
class PolicySet:
    """The active policies after a refresh.

    Args:
        loaded: the policies with their source documents.
        hash: a hash of the files' names and contents; None before the first read.
        faults: the folder's current errors.
        warnings: YAML merges, suspicious values and skipped files.
        changed: whether the folder has changed since the previous refresh.
    """

    loaded: tuple[LoadedPolicy, ...] = ()
    hash: int | None = None
    faults: tuple[Fault, ...] = ()
    warnings: tuple[Fault, ...] = ()
    changed: bool = False

    @property
    def policies(self) -> tuple[LoadPolicy, ...]:
        """The active policies, without their source documents."""
        return tuple(item.policy for item in self.loaded)

    def has_last_good(self, fault: Fault) -> bool:
        """Return whether a last good version is active for the policy, file or folder that has this error."""
        if fault.policy == GPU_POOL:
            return all(policy.gpu_pool.has_size for policy in self.policies if policy.gpu_pool)
        if fault.policy:
            return any(policy.key == fault.policy for policy in self.policies)
        return any(fault.file in (item.file, str(Path(item.file).parent)) for item in self.loaded)

    def stopped(self) -> frozenset[str]:
        """Return the keys of policies that are inactive because of errors; an unparsable file counts as an empty
        key.
        """
        keys = {policy.key for policy in self.policies}
        files = {item.file for item in self.loaded}
        return frozenset(
            fault.policy
            for fault in self.faults
            if fault.policy not in {*keys, GPU_POOL} and (fault.policy or fault.file not in files)
        )


class PolicyStore:
    """The reloadable policies of one folder. `current` is replaced atomically, so other threads may read it."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._last: Sequence[LoadedPolicy] | None = None
        self.current = PolicySet()

    @property
    def policies(self) -> tuple[LoadPolicy, ...]:
        """The active policies."""
        return self.current.policies

    def load(self) -> PolicySet:
        """Load the folder, requiring at least one usable policy.

        Raises:
            PolicyError: there is none; carries every error.
        """
        result = self.refresh()
        if not result.policies:
            # Warnings may explain why there is none: the files were skipped.
            skipped = tuple(warning for warning in result.warnings if not warning.line)
            reasons = (*result.faults, *skipped) if result.faults else result.warnings
            raise PolicyError(reasons or (Fault(str(self._folder), 0, "", "it has GPU pools, but no LoadPolicy"),))
        return result

    def recall(self, last: Sequence[LoadedPolicy]) -> None:
        """Register the policies that were active before this process started, as last good versions for the next
        refresh.
        """
        # A member whose GPU pool is invalid is active already, but only its earlier version knows the pool's size.
        good = [item for item in self.current.loaded if item.policy.gpu_pool is None or item.policy.gpu_pool.has_size]
        places = {item.source.place for item in good}
        self._last = (*good, *(item for item in last if item.source.place not in places))

    def refresh(self) -> PolicySet:
        """Reread the folder, and reload its policies if any file has changed. Errors are returned, not raised."""
        files = read_folder(self._folder)
        content = hash(files)
        if content == self.current.hash and self._last is None:
            self.current = replace(self.current, changed=False)
            return self.current
        loaded = load_files(files, self.current.loaded if self._last is None else self._last)
        self._last = None
        self.current = PolicySet(loaded.policies, content, loaded.faults, loaded.warnings, changed=True)
        return self.current
