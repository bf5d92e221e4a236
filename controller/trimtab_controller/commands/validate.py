"""`trimtab validate`: check policy files, printing errors to stderr and warnings to stdout."""

import json
import sys
from collections.abc import Sequence
from pathlib import Path

from trimtab_common.errors import Fault
from trimtab_common.policy.lint import warn_standalone
from trimtab_common.policy.load import assumed_slo_warnings, load_paths
from trimtab_common.policy.standalone import is_only_for_serve
from trimtab_common.terminal import print_safe


def validate(
    paths: Sequence[Path], *, as_json: bool, profile_count: int = 0, profile_faults: Sequence[Fault] = ()
) -> bool:
    """Check the policies at these paths, print the findings with those of the profiles, and return whether all pass."""
    loaded = load_paths(paths, is_only_for_serve)
    standalone = (warning for item in loaded.policies for warning in warn_standalone(item.source))
    warnings = (*loaded.warnings, *standalone, *assumed_slo_warnings(loaded.policies))
    faults = (*loaded.faults, *loaded.shortages, *profile_faults)
    if as_json:
        print_safe(json.dumps({"faults": _rows(faults), "warnings": _rows(warnings)}, indent=2))
        return not faults
    for warning in warnings:
        print_safe(str(warning))
    for line in dict.fromkeys(map(str, faults)):  # a YAML fault is recorded for both its file and its policy
        print_safe(line, sys.stderr)
    if not faults:
        counts = [f"{len(loaded.policies)} {'policy' if len(loaded.policies) == 1 else 'policies'}"] if paths else []
        if for_serve := sum(item.source.is_standalone for item in loaded.policies):
            counts.append(f"{for_serve} only for `trimtab serve`")
        if pools := len(loaded.gpu_pools):
            counts.append(f"{pools} GPU {'pool' if pools == 1 else 'pools'}")
        if profile_count:
            counts.append(f"{profile_count} {'profile' if profile_count == 1 else 'profiles'}")
        print_safe(f"{', '.join(counts)}, no errors")
    return not faults


def _rows(faults: Sequence[Fault]) -> list[dict[str, str | int]]:
    """Convert errors or warnings to JSON objects with file, line, field and message."""
    return [{"file": f.file, "line": f.line, "field": f.field, "message": f.message} for f in faults]
