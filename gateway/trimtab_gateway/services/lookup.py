"""Decides which service a request is for, and what to answer if there is none. This module does no I/O."""

from __future__ import annotations

from collections.abc import Container, Mapping
from dataclasses import dataclass
from http import HTTPStatus
from operator import attrgetter
from typing import Any
from urllib.parse import unquote

from trimtab_gateway.admission.routes import is_inference
from trimtab_gateway.pool.model_client import KEY_REFUSALS
from trimtab_gateway.pool.models import SGLANG, ModelCard
from trimtab_gateway.request.headers import SERVICE_HEADER, Request
from trimtab_gateway.services.directory import PATH_PREFIX, Directory, Unrouted
from trimtab_gateway.services.service import Service

MODELS_PATH = "/v1/models"
HEALTH_PATH = "/health"
MAX_QUOTED_CHARACTERS = 200
"""Bounds how much of a client's text an error message repeats."""
_ANY_STATUS = range(1000)
_ANY_STATUS_BUT_KEY_REFUSALS = frozenset(_ANY_STATUS).difference(KEY_REFUSALS)


@dataclass(frozen=True, slots=True)
class Answer:
    """A JSON response that the gateway makes itself."""

    status: int
    document: dict[str, Any]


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
        return Destination(service, "", _describe_models(directory, models.remembered, name), (HTTPStatus.OK,))
    answer = _describe_models(directory, directory.cards(), name)
    if all(map(_has_unreadable_models, directory)) and (service := _first_running(directory)):
        return Destination(service)  # only a server can list them, with the client's key
    if not directory.shared.has_public_model_list and (service := _key_checker(directory)):
        return Destination(service, MODELS_PATH, answer, _ANY_STATUS_BUT_KEY_REFUSALS)
    if request.origin and (service := _first_running(directory)) is not None:
        return Destination(service, MODELS_PATH, answer, _ANY_STATUS)
    return answer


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
    base = model.partition(":")[0]
    for owner in filter(_may_have_more_models, directory.by_model(base)):
        if owner.pool.models.cards().get(base, {}).get("owned_by") == SGLANG:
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


def for_no_model(directory: Directory, request: Request) -> list[Service] | Answer:
    """Return the services that may take a request which names neither a model nor a service, or the answer to it.

    An LLM server uses its own model for such a request. Between other services, a guess could give a wrong prediction.
    """
    services = sorted(directory, key=attrgetter("policy"))
    are_llms = all(service.pool.settings.llm for service in services)
    if not is_inference(request, is_llm=are_llms):
        if service := _first_running(directory):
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
    first = services[0]
    same_model = [service for service in services if service is first or service.pool in first.pool.neighbours]
    if are_llms or request.method == "OPTIONS" or len(same_model) == len(services):
        return same_model
    return no_model(directory, request)


def _first_running(directory: Directory) -> Service | None:
    """Return the first service by name that has a server, preferring LLMs."""
    services = sorted(directory, key=lambda service: (not service.pool.settings.llm, service.policy))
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


def error(status: int, message: str, code: str, param: str | None = None) -> Answer:
    """Build an error in the format of OpenAI's API."""
    kind = "rate_limit_error" if status == HTTPStatus.TOO_MANY_REQUESTS else "invalid_request_error"
    return Answer(status, {"error": {"message": message, "type": kind, "param": param, "code": code}})


def unknown_model(directory: Directory, model: str) -> Answer:
    """Count and answer a request for a model that no service has."""
    directory.unrouted[Unrouted.UNKNOWN_MODEL] += 1
    message = f"The model {_quoted(model)} does not exist. GET {MODELS_PATH} lists the models."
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
        "Use the name of an enforced policy, or NAMESPACE/NAME if several namespaces have that name."
    )
    return error(HTTPStatus.NOT_FOUND, message, "service_not_found")


def _describe_models(directory: Directory, cards: Mapping[str, ModelCard], name: str) -> Answer:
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
