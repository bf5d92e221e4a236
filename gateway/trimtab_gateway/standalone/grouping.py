"""Groups the servers without a given name into services, one for each base model. This module is pure.

Servers of different models differ in speed and in their cache, so they must not share a hold queue or be compared.
Servers that load models on demand have no base model, and form one service for each kind.
An unrecognised server may list whatever is on its disk, so those that share any model form one service.
Plain servers form one service, unless the lists at their application's own route differ, as Infinity's may.
"""

from collections import Counter
from collections.abc import Iterable, Mapping

from trimtab_gateway.pool.identify import Identity
from trimtab_gateway.profiles.catalog import shipped_profiles
from trimtab_gateway.request.service_names import service_name_of

LLM_GROUP = "llm"
HTTP_GROUP = "http"


def group_servers(identities: Mapping[str, Identity], *, is_one_service: bool = False) -> dict[str, list[str]]:
    """Return the endpoints of each service, by a name that all gateways agree on.

    A server whose models are unknown joins the first service, so that it has a place until they are known. One that
    needs a key would answer that service's requests for good, so it is kept apart from servers that list models.
    """
    groups: dict[str, list[str]] = {}
    unknown = []
    representatives = _find_representatives(identities.values())
    has_lists = any(identity.listed_models for identity in identities.values())
    app_models = find_differing_app_models(identities)
    for endpoint, identity in identities.items():
        if is_one_service or (identity.models is None and not (identity.needs_key and has_lists)):
            unknown.append(endpoint)
        elif endpoint in app_models:
            groups.setdefault(service_name_of("-".join(app_models[endpoint])) or HTTP_GROUP, []).append(endpoint)
        else:
            name = _group_name(representatives.get(identity, identity))
            groups.setdefault(name, []).append(endpoint)
    if unknown:
        is_llm = is_one_service or any(identities[endpoint].llm_kind for endpoint in unknown)
        first = min(groups, default=LLM_GROUP if is_llm else HTTP_GROUP)
        groups.setdefault(first, []).extend(unknown)
    return groups


def find_differing_app_models(identities: Mapping[str, Identity]) -> dict[str, tuple[str, ...]]:
    """Return the models that plain servers list, by endpoint, unless all those servers are known to agree."""
    lists = {endpoint: each.listed_models for endpoint, each in identities.items() if each.app and each.app.models}
    has_unread_list = any(each.app_models_error for each in identities.values())
    return lists if has_unread_list or len(set(lists.values())) > 1 else {}


def _find_representatives(identities: Iterable[Identity]) -> dict[Identity, Identity]:
    """Map each unrecognised server to the one that names its service, whose first model the most servers list."""
    generic_kind = shipped_profiles().openai.title
    unrecognised = [each for each in identities if each.llm_kind == generic_kind and not each.swaps_models]
    models_of = {each: each.models for each in unrecognised if each.models}
    listings = Counter(model for each in unrecognised for model in each.models or ())
    families: list[set[str]] = []
    for models in models_of.values():
        related = [family for family in families if not family.isdisjoint(models)]
        families = [family for family in families if family.isdisjoint(models)]
        families.append(set(models).union(*related))
    representatives: dict[Identity, Identity] = {}
    for family in families:
        members = [each for each, models in models_of.items() if models[0] in family]
        first = min(members, key=lambda each: (-listings[models_of[each][0]], models_of[each]))
        representatives |= dict.fromkeys(members, first)
    return representatives


def _group_name(identity: Identity) -> str:
    """Return a name that can be part of a path, a Redis key and a label."""
    if identity.swaps_models:
        return identity.llm_kind
    if not identity.models:
        return LLM_GROUP if identity.llm_kind or identity.needs_key else HTTP_GROUP
    return service_name_of(identity.models[0]) or LLM_GROUP
