"""Groups the servers without a given name into services, one for each base model. This module is pure.

Servers of different models differ in speed and in their cache, so they must not share a hold queue or be compared.
Servers that load models on demand have no base model, and form one service for each kind.
"""

from __future__ import annotations

from collections.abc import Mapping

from trimtab_gateway.standalone.inspection import Identity
from trimtab_gateway.standalone.names import service_name_of

LLM_GROUP = "llm"
HTTP_GROUP = "http"


def group_servers(identities: Mapping[str, Identity], *, is_one_service: bool = False) -> dict[str, list[str]]:
    """Return the endpoints of each service, by a name that all gateways agree on.

    A server whose models are unknown joins the first service, so that it has a place until they are known.
    """
    groups: dict[str, list[str]] = {}
    unknown = []
    for endpoint, identity in identities.items():
        if is_one_service or identity.models is None:
            unknown.append(endpoint)
        else:
            groups.setdefault(_group_name(identity), []).append(endpoint)
    if unknown:
        is_llm = is_one_service or any(identities[endpoint].llm_kind for endpoint in unknown)
        first = min(groups, default=LLM_GROUP if is_llm else HTTP_GROUP)
        groups.setdefault(first, []).extend(unknown)
    return groups


def _group_name(identity: Identity) -> str:
    """Return a name that can be part of a path, a Redis key and a label."""
    if identity.swaps_models:
        return identity.llm_kind
    if not identity.models:
        return LLM_GROUP if identity.llm_kind else HTTP_GROUP
    return service_name_of(identity.models[0]) or LLM_GROUP
