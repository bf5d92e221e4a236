"""Checks a file or folder of profiles as `--profiles` would read it."""

import re
from pathlib import Path

from trimtab_common.errors import Fault, PolicyError
from trimtab_common.policy.files import read_path
from trimtab_gateway.profiles.files import load_profiles

_KIND = re.compile(
    rb"""^[^#\n]*\bkind["']?\s*:\s*["']?(ServerProfile|LoadPolicy|GpuPool)""", re.IGNORECASE | re.MULTILINE
)


def count_profiles(path: Path) -> int:
    """Count the profiles at a path, even in broken YAML. One with a policy has none, as they cannot share a folder."""
    kinds = [kind.lower() for file in read_path(path) for kind in _KIND.findall(file.data)]
    return len(kinds) if set(kinds) == {b"serverprofile"} else 0


def check_profiles(path: Path) -> list[Fault]:
    """Return the faults that would keep a gateway from starting."""
    try:
        load_profiles(path)
    except PolicyError as error:
        return list(error.faults)
    return []
