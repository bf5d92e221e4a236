"""Applies the parts of a key's role that depend on the request's service. This module does no I/O."""

from collections.abc import Collection, Mapping, Sequence
from http import HTTPStatus
from urllib.parse import unquote

from trimtab_gateway.profiles.profile import ModelCard
from trimtab_gateway.profiles.routes import Route
from trimtab_gateway.request.answer import Answer, Answered, error
from trimtab_gateway.request.headers import Request
from trimtab_gateway.request.models import models_in_query
from trimtab_gateway.services import lookup
from trimtab_gateway.services.directory import Directory
from trimtab_gateway.services.service import Service

_MODEL_LISTS = (lookup.MODELS_PATH, "/models")
_NEEDS_ADMIN = error(
    HTTPStatus.FORBIDDEN,
    "On this kind of server, the route needs the grant `admin` in the key file, which this API key lacks.",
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


def find_guarded_routes(directory: Directory) -> tuple[Route, ...] | None:
    """Return the routes of the services on which only the picker can apply a role; None until those are known."""
    if not directory.is_ready:
        return None
    tables = {each.pool.routes.table: None for each in directory.all_services if each.pool.routes.is_guarded}
    return tuple(dict.fromkeys(route for table in tables for route in table.routes if route.is_listed))


def check_route(service: Service, request: Request) -> None:
    """Raise `Answered` if a request has an application's key, and its route needs the grant `admin`."""
    routes = service.pool.routes
    route = routes.classify(request).route
    if request.is_application and (route.needs_admin or (routes.has_allowlist and not route.is_listed)):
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
            listed = service.pool.models.native_list(request.path)
            has_all = service.names_model_in_path and _names_service(service, allowed)
            entries |= listed if has_all else _only_allowed(service, listed, allowed)
        return lookup.describe_native_list(services[0], request, entries)
    cards: dict[str, ModelCard] = {}
    for service in directory:
        cards |= _only_allowed(service, service.pool.models.cards(), allowed)
    name = "" if request.path in _MODEL_LISTS else unquote(request.path.removeprefix(f"{lookup.MODELS_PATH}/"))
    return lookup.describe_models(directory, cards, name)


def find_usable_models(directory: Directory, service: Service, allowed: Collection[str] | None) -> list[str] | None:
    """Return those of a service's listed models that a key may use; None if it may not use the service at all."""
    cards = service.pool.models.cards()
    if allowed is None or directory.is_granted_by_name(service, allowed):
        return list(cards)
    if _names_service(service, allowed) and (service.names_model_in_path or not cards):
        return list(cards)
    return list(_only_allowed(service, cards, allowed)) or None


def check_models(
    directory: Directory, service: Service, request: Request, allowed: Collection[str], named: Sequence[str] | None
) -> None:
    """Raise `Answered` unless a request can reach only allowed models. To the client, other models do not exist.

    Args:
        named: every model in its body; None if that could not be read for certain.
    """
    is_allowed_by_name = _names_service(service, allowed)
    models = service.pool.models
    routes = service.pool.routes
    if is_allowed_by_name and not (routes.has_allowlist or (models.cards() and not service.names_model_in_path)):
        return  # without OpenAI's list of models, the service stands for its models
    route, values, *_ = routes.classify(request)
    if not route.uses_model:
        return
    if "model" in values or service.names_model_in_path:
        _check_model_in_path(directory, values.get("model"), allowed)
        return
    permitted = set(map(models.listed_name, allowed))
    for name in (*models_in_query(request), *(named or ())):
        if models.listed_name(name) not in permitted:
            raise Answered(lookup.unknown_model(directory, name))
    usable = _only_allowed(service, models.cards(), allowed)
    if not usable:
        raise Answered(lookup.unknown_model(directory, request.model) if request.model else _OTHER_SERVICE)
    has_others = len(usable) < len(models.cards()) or any(profile.swaps_models for profile in models.profiles)
    names_model = bool(named) if request.has_body else request.method == "GET" and bool(request.model_in_query)
    names_id = any(name in routes.state.ids for name in values)
    if has_others and not (names_model or names_id):
        raise Answered(_NAMES_NO_MODEL)


def _check_model_in_path(directory: Directory, model: str | None, allowed: Collection[str]) -> None:
    """Raise `Answered` unless a path names an allowed model. Such a server ignores a name anywhere else."""
    if model is None:
        raise Answered(_OTHER_SERVICE)
    if model not in allowed:
        raise Answered(lookup.unknown_model(directory, model))


def _names_service(service: Service, allowed: Collection[str]) -> bool:
    return not {service.policy, service.policy.partition("/")[2]}.isdisjoint(allowed)


def _only_allowed(service: Service, cards: Mapping[str, ModelCard], allowed: Collection[str]) -> dict[str, ModelCard]:
    """Return those of a service's models that are allowed, under any of their names."""
    listed_name = service.pool.models.listed_name
    permitted = set(map(listed_name, allowed))
    return {name: card for name, card in cards.items() if listed_name(name) in permitted}
