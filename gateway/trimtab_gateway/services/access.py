"""Applies the parts of a key's role that depend on the request's service. This module does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from http import HTTPStatus
from urllib.parse import unquote

from trimtab_gateway.engines.kinds import GENERIC
from trimtab_gateway.engines.kinds.kind import ModelCard
from trimtab_gateway.request import access
from trimtab_gateway.request.answer import Answer, Answered, error
from trimtab_gateway.request.headers import Request
from trimtab_gateway.services import lookup
from trimtab_gateway.services.directory import Directory
from trimtab_gateway.services.service import Service

_MODEL_LISTS = (lookup.MODELS_PATH, "/models")
_NEEDS_ADMIN = error(
    HTTPStatus.FORBIDDEN,
    "On an LLM server, this route needs the grant `admin` in the key file, which this API key lacks.",
    "permission_denied",
)
_NAMES_NO_MODEL = error(
    HTTPStatus.FORBIDDEN,
    "This API key is limited to some of the server's models. "
    "Name one in `model`, in an uncompressed JSON or form body of at most 4 MiB.",
    "permission_denied",
    "model",
)
_OTHER_SERVICE = error(
    HTTPStatus.FORBIDDEN,
    "This API key is limited by the grant `models` in the key file, and the request names none of its models. "
    "For a server that lists no models, the grant must have the name of its service.",
    "permission_denied",
)


def has_llm_servers(service: Service) -> bool:
    """Return whether a service's servers are LLM engines, by its policy or by what they report."""
    return service.pool.settings.llm or any(kind is not GENERIC for kind in service.pool.models.kinds)


def may_have_llm_servers(directory: Directory) -> bool:
    """Return whether a request that Envoy routes by itself could reach an LLM server."""
    return not directory.is_ready or any(map(has_llm_servers, directory.all_services))


def check_route(service: Service, request: Request) -> None:
    """Raise `Answered` if an application's key asks an LLM server for anything but inference."""
    if has_llm_servers(service) and not access.is_for_applications(request):
        raise Answered(_NEEDS_ADMIN)


def asks_for_list(directory: Directory, request: Request) -> bool:
    """Return whether a request lists the models, in any API, or describes one."""
    is_list = request.method in ("GET", "HEAD") and request.path in _MODEL_LISTS
    return is_list or lookup.asks_for_models(request) or bool(lookup.with_native_list(directory, request))


def list_models(directory: Directory, request: Request, allowed: Collection[str]) -> Answer:
    """Answer a request for the models with those that a key may use."""
    if services := lookup.with_native_list(directory, request):
        entries: dict[str, ModelCard] = {}
        for service in services:
            entries |= _only_allowed(service, service.pool.models.native_list(request.path), allowed)
        return Answer(HTTPStatus.OK, {"models": [entries[name] for name in sorted(entries)]})
    cards: dict[str, ModelCard] = {}
    for service in directory:
        cards |= _only_allowed(service, service.pool.models.cards(), allowed)
    name = "" if request.path in _MODEL_LISTS else unquote(request.path.removeprefix(f"{lookup.MODELS_PATH}/"))
    return lookup.describe_models(directory, cards, name)


def check_models(
    directory: Directory, service: Service, request: Request, allowed: Collection[str], named: Sequence[str] | None
) -> None:
    """Raise `Answered` unless a request can reach only allowed models. To the client, other models do not exist.

    Args:
        named: every model in its body; None if that could not be read for certain.
    """
    is_allowed_by_name = not {service.policy, service.policy.partition("/")[2]}.isdisjoint(allowed)
    models = service.pool.models
    if is_allowed_by_name and not (has_llm_servers(service) or models.cards()):
        return  # a plain server has no model names, so its service stands for its model
    if access.needs_no_model(request) and not request.response_id:
        return
    permitted = set(map(models.listed_name, allowed))
    for name in (*access.models_in_query(request), *(named or ())):
        if models.listed_name(name) not in permitted:
            raise Answered(lookup.unknown_model(directory, name))
    usable = _only_allowed(service, models.cards(), allowed)
    if not usable:
        raise Answered(lookup.unknown_model(directory, request.model) if request.model else _OTHER_SERVICE)
    has_others = len(usable) < len(models.cards()) or any(kind.swaps_models for kind in models.kinds)
    names_model = bool(named) if request.has_body else request.method == "GET" and bool(request.model_in_query)
    if has_others and not (names_model or request.response_id):
        raise Answered(_NAMES_NO_MODEL)


def _only_allowed(service: Service, cards: Mapping[str, ModelCard], allowed: Collection[str]) -> dict[str, ModelCard]:
    """Return those of a service's models that are allowed, under any of their names."""
    listed_name = service.pool.models.listed_name
    permitted = set(map(listed_name, allowed))
    return {name: card for name, card in cards.items() if listed_name(name) in permitted}
