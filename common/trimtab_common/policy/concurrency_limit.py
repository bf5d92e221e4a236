"""The concurrency limit that a policy states, before any adaptation."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from trimtab_common.policy.schema import Concurrency


def base_limit(rules: Concurrency, ready: int) -> int:
    """Return `perInstance` times the ready instances, within the policy's range."""
    return min(max(rules.perInstance * ready, rules.min), rules.max)
