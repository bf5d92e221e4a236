"""Decides which service a request is for, and what to answer if there is none. This module does no I/O."""

from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass
from http import HTTPStatus
from operator import attrgetter
from urllib.parse import unquote

from trimtab_gateway.pool.model_client import KEY_REFUSALS
from trimtab_gateway.pool.routes import may_run_model
from trimtab_gateway.profiles.catalog import Profiles
from trimtab_gateway.profiles.profile import ModelCard, ModelListing
from trimtab_gateway.profiles.routes import UNKNOWN_ROUTE, PromptApi, RouteClass
from trimtab_gateway.request.answer import Answer, error
from trimtab_gateway.request.headers import JOB_HEADER, SERVICE_HEADER, Request
from trimtab_gateway.services.directory import PATH_PREFIX, Directory, Unrouted
from trimtab_gateway.services.service import Service

MODELS_PATH = "/v1/models"
HEALTH_PATH = "/health"
MAX_QUOTED_CHARACTERS = 200
"""Bounds how much of a client's text an error message repeats."""
_ANY_STATUS = range(1000)
_ANY_STATUS_BUT_KEY_REFUSALS = frozenset(_ANY_STATUS).difference(KEY_REFUSALS)


@dataclass(frozen=True, slots=True)
class Destination:
    """The service for a request.

    Attributes:
        target: the path and query to send to it; empty to keep the client's.
        answer: replaces a response with one of `replaced_statuses`. The server then only checks the client's API key,
            and supplies the CORS headers.
    """

    service: Service
    target: str = ""
    answer: Answer | None = None
    replaced_statuses: Container[int] = ()


def by_name(directory: Directory, request: Request) -> Destination | Answer | None:
    """Return the service that a request's path or header names, an error if it does not exist, or else None."""
    if request.target.startswith(PATH_PREFIX):
        found = directory.by_path(request.target)
        name = request.path.removeprefix(PATH_PREFIX).partition("/")[0]
        return Destination(*found) if found else _unknown_service(directory, name)
    if name := request.service_name:
        service = directory.by_name(name)
        return Destination(service) if service else _unknown_service(directory, name)
    return None


def asks_for_models(request: Request) -> bool:
    """Return whether a request lists the models, or describes one."""
    return request.method == "GET" and f"{request.path}/".startswith(f"{MODELS_PATH}/")


def for_models(directory: Directory, request: Request) -> Destination | Answer:
    """Answer with the models of all servers, or with the one that the path names."""
    name = unquote(request.path[len(MODELS_PATH) + 1 :])
    if (service := directory.only()) is not None:
        models = service.pool.models
        if not models.servers_differ:
            return Destination(service)
        return Destination(service, "", describe_models(directory, models.remembered, name), (HTTPStatus.OK,))
    answer = describe_models(directory, directory.cards(), name)
    if all(map(_has_unreadable_models, directory)) and (service := _first_running(directory)):
        return Destination(service)  # only a server can list them, with the client's key
    if not directory.shared.has_public_model_list and (service := _key_checker(directory)):
        return Destination(service, MODELS_PATH, answer, _ANY_STATUS_BUT_KEY_REFUSALS)
    if request.origin and (service := _first_running(directory)) is not None:
        return Destination(service, MODELS_PATH, answer, _ANY_STATUS)
    return answer


def find_prompt_api(catalog: Profiles, services: Iterable[Service], request: Request) -> PromptApi | None:
    """Return the native inference API that a request calls, if these services have LLM servers with that API."""
    method = request.method
    path = request.path
    if catalog.prompt_routes.find(method, path).route is UNKNOWN_ROUTE:
        return None
    pools = (service.pool for service in services if service.pool.settings.llm or service.pool.settings.prefix_aware)
    profiles = (profile for pool in pools for profile in pool.models.profiles)
    return next(filter(None, (profile.own_routes.find(method, path).route.prompt for profile in profiles)), None)


def model_in_path(directory: Directory, request: Request) -> str:
    """Return the model that a request's path names, if a service has that model; empty otherwise."""
    model = directory.shared.profiles.model_routes.find(request.method, request.path).values.get("model", "")
    return model if model and directory.by_model(model) else ""


def with_native_list(directory: Directory, request: Request) -> list[Service]:
    """Return the services whose servers answer a request with their own list of models."""
    if request.path not in directory.shared.profiles.listing_paths:
        return []
    return [service for service in directory if _find_listing(service, request)]


def _find_listing(service: Service, request: Request) -> ModelListing | None:
    listings = filter(None, (profile.listing for profile in service.pool.models.profiles))
    return next((each for each in listings if (each.method, each.path) == (request.method, request.path)), None)


def describe_native_list(service: Service, request: Request, entries: Mapping[str, ModelCard]) -> Answer:
    """Answer with these entries, in the form in which a service's servers list them."""
    listing = _find_listing(service, request)
    listed = [entries[name] for name in sorted(entries)]
    return Answer(HTTPStatus.OK, {listing.field: listed} if listing and listing.field else listed)


def for_native_list(directory: Directory, request: Request) -> Destination | Answer:
    """Answer with the models of all servers that have this list. One of them checks the client's credentials."""
    services = with_native_list(directory, request)
    if not services:  # they were removed while the lists were read
        return no_model(directory, request)
    if len(services) == 1 and services[0].names_model_in_path and not services[0].pool.models.servers_differ:
        return Destination(services[0])  # a server also lists versions, and the models that it has not loaded
    entries: dict[str, ModelCard] = {}
    for service in services:
        models = service.pool.models
        offered = set(map(models.listed_name, models.cards())) if directory.only() is None else models.remembered
        entries |= {name: entry for name, entry in models.native_list(request.path).items() if name in offered}
    answer = describe_native_list(services[0], request, entries)
    return Destination(_first_running(services) or services[0], "", answer, (HTTPStatus.OK, HTTPStatus.NOT_FOUND))


def may_name_new_model(service: Service, request: Request) -> bool:
    """Return whether a request may name a model that only one of a service's servers has just downloaded."""
    if not (request.calls_generation_api and request.is_body_readable):
        return False
    pool = service.pool
    swaps_models = len(pool.members.by_endpoint) > 1 and any(profile.swaps_models for profile in pool.models.profiles)
    return swaps_models and _may_have_more_models(service)


def for_any_model(directory: Directory, request: Request) -> list[Service]:
    """Return the LLM services if all of them generate text under any model name, and otherwise none.

    Beside a server that checks names, an unlisted name may be meant for that one, and must not reach another model.
    """
    llms = [service for service in directory if service.pool.settings.llm]
    if request.calls_generation_api and all(map(_accepts_any_model, llms)):
        return list(filter(_may_have_more_models, llms))
    return []


def for_native_route(directory: Directory, request: Request) -> Destination | None:
    """Return the service that can judge an unlisted model: the only one, or one whose own API the request calls."""
    owners = filter(_may_have_more_models, _route_owners(directory, request))
    libraries = [service for service in owners if any(profile.swaps_models for profile in service.pool.models.profiles)]
    service = directory.only() or _first_running(libraries)
    return None if service is None else Destination(service)


def for_stored_response(directory: Directory, response_id: str) -> Destination | Answer:
    """Return the service that has stored a response. If none is known to, a server may still check the API key."""
    if service := directory.by_stored_response(response_id):
        return Destination(service)
    answer = error(HTTPStatus.NOT_FOUND, f"Response with id {_quoted(response_id)} not found.", "not_found")
    services = list(directory)
    service = _first_running(directory) if len(services) == 1 else _key_checker(directory)
    return answer if service is None else Destination(service, "", answer, (HTTPStatus.NOT_FOUND,))


def for_unlisted_model(directory: Directory, model: str) -> Destination | Answer:
    """Return the service that may have a model which no server lists, or 404. `routing.models` rules a service out."""
    if owner := _find_adapter_owner(directory, model):
        return Destination(owner)
    unreadable = list(filter(_has_unreadable_models, directory))
    if len(unreadable) == 1:
        return Destination(unreadable[0])
    answer = unknown_model(directory, model)
    if unreadable:
        answer.document["error"]["message"] += " Some are missing there, because --models-key-file lacks their API key."
    service = _key_checker(directory)
    if service is None or not _may_have_more_models(service):
        return answer
    return Destination(service, "", answer, (HTTPStatus.NOT_FOUND,))


def _find_adapter_owner(directory: Directory, model: str) -> Service | None:
    """Return the service that lists the base of SGLang's `BASE:adapter`."""
    base = model.partition(":")[0]
    sglang = directory.shared.profiles["sglang"]
    owners = filter(_may_have_more_models, directory.by_model(base))
    return next((owner for owner in owners if sglang.owns(owner.pool.models.cards().get(base, {}))), None)


def forbids_guess(directory: Directory, request: Request) -> bool:
    """Return whether a request's model, if no server lists it, may be meant for one that is not identified.

    A blank server is probably a plain one, so it matters only where another server would accept the name.
    """
    unidentified = directory.unidentified
    if unidentified is None or (unidentified.is_blank and not for_any_model(directory, request)):
        return False
    return not any(_manages_models(service, request) for service in directory)


def _manages_models(service: Service, request: Request) -> bool:
    """Return whether a request is a command or a question to a library, such as Ollama's pull and show."""
    route = service.pool.routes.table.find(request.method, request.path).route
    is_library = any(profile.swaps_models for profile in service.pool.models.profiles)
    return route.needs_admin or (is_library and route.route_class is RouteClass.CHEAP)


def without_guess(directory: Directory, request: Request) -> Destination | Answer | None:
    """Return what becomes of an unlisted model while a server is unidentified, and None at any other time."""
    unidentified = directory.unidentified
    if unidentified is None or request.model in unidentified.listed_models or not forbids_guess(directory, request):
        return None
    if owner := _find_adapter_owner(directory, request.model):
        return Destination(owner)
    unreadable = list(filter(_has_unreadable_models, directory))
    if len(unreadable) == 1 and directory.given_names_of(unreadable[0]):  # its servers are declared to be alike
        return Destination(unreadable[0])
    if JOB_HEADER in request.headers:  # the jobs process keeps such a job while a server is missing
        return unknown_model(directory, request.model)
    directory.unrouted[Unrouted.UNKNOWN_MODEL] += 1
    return unidentified.refuse(_quoted(request.model))


def for_no_model(directory: Directory, request: Request) -> list[Service] | Answer:
    """Return the services that may take a request which names neither a model nor a service, or the answer to it.

    An LLM server uses its own model for such a request. Between other services, a guess could give a wrong prediction.
    """
    services = sorted(directory.by_protocol(request), key=attrgetter("policy"))
    if request.pool_ips is not None:
        services = [
            each for each in services if directory.inference_pools.identifies(each.pool.members.by_endpoint)
        ] or services
    are_llms = all(service.pool.settings.llm for service in services)
    owners = _route_owners(services, request)
    profiles = directory.shared.profiles
    table = profiles.routes_for(frozenset({profiles.openai if are_llms else profiles.http}))
    if not may_run_model(table.find(request.method, request.path).route, request.method, is_llm=are_llms):
        if service := _first_running(owners) or _first_running(services):
            return [service]
        if request.path == HEALTH_PATH:  # a health check must not start a service
            can_start = any(service.hold_queue.cold_start.is_active for service in services)
            message = "No model server is ready."
            return (
                Answer(HTTPStatus.OK, {}) if can_start else error(HTTPStatus.SERVICE_UNAVAILABLE, message, "no_server")
            )
        if request.method not in ("OPTIONS", "POST"):
            return no_model(directory, request)
    if not services:
        return no_model(directory, request)
    candidates = owners if are_llms and owners else services
    same_model = _interchangeable(candidates, request)
    if are_llms or request.method == "OPTIONS" or len(same_model) == len(services):
        return same_model
    return no_model(directory, request)


def _interchangeable(services: list[Service], request: Request) -> list[Service]:
    """Return the first service and those that share a model with it, or all if they ignore the model's name."""
    if request.calls_generation_api and all(map(_accepts_any_model, services)):
        return services
    first = services[0]
    return [service for service in services if service is first or service.pool in first.pool.neighbours]


def _route_owners(services: Iterable[Service], request: Request) -> list[Service]:
    """Return the services that have a server whose own API a request calls."""
    return [service for service in services if _has_own_route(service, request)]


def _has_own_route(service: Service, request: Request) -> bool:
    engines = (profile for profile in service.pool.models.profiles if profile.is_llm or profile.listing)
    return any(each.own_routes.find(request.method, request.path).route is not UNKNOWN_ROUTE for each in engines)


def _accepts_any_model(service: Service) -> bool:
    """Return whether a service's servers are known to ignore the model's name."""
    return {profile.accepts_any_model for profile in service.pool.models.profiles} == {True}


def _first_running(services: Iterable[Service]) -> Service | None:
    """Return the first service by name that has a server, preferring LLMs."""
    services = sorted(services, key=lambda service: (not service.pool.settings.llm, service.policy))
    return next((service for service in services if service.is_running), None)


def _key_checker(directory: Directory) -> Service | None:
    """Return a running service whose verdict on a client's API key holds for all, because all need the same key."""
    keys = {key for service in directory for key in service.discovery.api_keys()}
    return _first_running(directory) if len(keys) == 1 and all(keys) else None


def _has_unreadable_models(service: Service) -> bool:
    """Return whether a service's models are unknown, because the gateway lacks its servers' API key."""
    return _may_have_more_models(service) and service.discovery.api_keys() == {None}


def _may_have_more_models(service: Service) -> bool:
    """Return whether a service's policy leaves its model names to the servers."""
    return service.pool.settings.models is None


def unknown_model(directory: Directory, model: str) -> Answer:
    """Count and answer a request for a model that no service has."""
    directory.unrouted[Unrouted.UNKNOWN_MODEL] += 1
    message = f"The model {_quoted(model)} does not exist. GET {MODELS_PATH} lists the models."
    unlisted = [each for each in directory if not (each.pool.settings.llm or each.pool.models.cards())]
    if unlisted:
        # On Kubernetes, the name could be that of another team's service.
        name = "NAME" if unlisted[0].pool.state.expects_ranking else unlisted[0].policy.partition("/")[2]
        message += f" To reach a server that lists no models, begin the path with {PATH_PREFIX}{name}."
    return error(HTTPStatus.NOT_FOUND, message, "model_not_found", "model")


def no_model(directory: Directory, request: Request) -> Answer:
    """Count and answer a request that names neither a model nor a service."""
    directory.unrouted[Unrouted.NO_MODEL] += 1
    message = (
        "The request names no model. Set `model` in an uncompressed JSON or form body, "
        f"send the header {SERVICE_HEADER}: NAME, or begin the path with {PATH_PREFIX}NAME."
    )
    return error(HTTPStatus.BAD_REQUEST if request.has_body else HTTPStatus.NOT_FOUND, message, "no_model", "model")


def _unknown_service(directory: Directory, name: str) -> Answer:
    """Count and answer a request for a service that the gateway does not have."""
    directory.unrouted[Unrouted.UNKNOWN_SERVICE] += 1
    message = (
        f"The service {_quoted(name)} does not exist. "
        "Use a name given to `serve`, or the name of an enforced policy, "
        "or NAMESPACE/NAME if several namespaces have that name."
    )
    return error(HTTPStatus.NOT_FOUND, message, "service_not_found")


def describe_models(directory: Directory, cards: Mapping[str, ModelCard], name: str) -> Answer:
    """Answer with a list of models, or with one of them if `name` is not empty."""
    defaults = {"object": "model", "created": 0, "owned_by": "trimtab"}
    if name:
        return Answer(HTTPStatus.OK, {**defaults, **cards[name]}) if name in cards else unknown_model(directory, name)
    # Clients take the first entry for the base model, so a single service keeps its servers' order.
    names = (
        sorted(cards) if directory.shared.routes_by_model else sorted(cards, key=lambda each: "parent" in cards[each])
    )
    return Answer(HTTPStatus.OK, {"object": "list", "data": [{**defaults, **cards[each]} for each in names]})


def _quoted(text: str) -> str:
    """Quote a client's text for a message, shortened if necessary."""
    return f"`{text[:MAX_QUOTED_CHARACTERS]}`"
