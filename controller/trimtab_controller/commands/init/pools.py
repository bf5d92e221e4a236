"""Pair the discovered decode services with their prefill services."""

from collections.abc import Sequence

from trimtab_common.policy.roles import Role
from trimtab_common.signals import Signal
from trimtab_controller.commands.init.discovery import DiscoveredService


def link_pools(fleet: Sequence[DiscoveredService]) -> tuple[list[DiscoveredService], list[str]]:
    """Name each decode service's prefill service, and return a notice for each prefill service that is left out.

    A prefill policy that no other names would get whole requests.
    """
    linked = [_link(service, _find_prefill(service, fleet)) for service in fleet]
    named = {(service.namespace, service.prefill) for service in linked}
    unpaired = [each for each in linked if each.role is Role.PREFILL and (each.namespace, each.name) not in named]
    notices = [
        f"{service.namespace}/{service.name} is left out: cannot tell which decode pods it prefills for. "
        "Write a policy for it, and name that in their policy's routing.prefill"
        for service in unpaired
    ]
    return [service for service in linked if service not in unpaired], notices


def _link(decode: DiscoveredService, prefill: DiscoveredService | None) -> DiscoveredService:
    """Name the prefill service, and add its TTFT: the gateway applies the decode policy's target to both steps."""
    if prefill is None:
        return decode
    tokens = dict(decode.tokens)
    if Signal.TTFT in tokens:
        tokens[Signal.TTFT] += prefill.tokens.get(Signal.TTFT, 0.0)
    return decode._replace(prefill=prefill.name, tokens=tokens)


def _find_prefill(decode: DiscoveredService, fleet: Sequence[DiscoveredService]) -> DiscoveredService | None:
    """Return the only prefill service of a decode service's model, or else the only one with a matching name."""
    if decode.role is not Role.DECODE:
        return None
    candidates = [service for service in fleet if service.role is Role.PREFILL and _is_compatible(service, decode)]
    if len(candidates) > 1:
        candidates = [each for each in candidates if each.name.replace(Role.PREFILL, Role.DECODE) == decode.name]
    return candidates[0] if len(candidates) == 1 else None


def _is_compatible(one: DiscoveredService, other: DiscoveredService) -> bool:
    """Return whether two services run the same server and model in the same namespace, as far as is known."""
    models, other_models = one.target.models, other.target.models
    has_same_model = not (models and other_models and models.isdisjoint(other_models))
    return has_same_model and (one.namespace, one.target.preset.name) == (other.namespace, other.target.preset.name)
