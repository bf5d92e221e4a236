"""Decides from its headers which service a request is for, in a gateway with several. This module does no I/O."""

from __future__ import annotations

from dataclasses import dataclass
from http import HTTPStatus
from typing import Any
from urllib.parse import unquote

from trimtab_gateway.request.headers import SERVICE_HEADER, Request
from trimtab_gateway.services.directory import PATH_PREFIX, Directory, Unrouted
from trimtab_gateway.services.service import Service

MODELS_PATH = "/v1/models"
MAX_QUOTED_CHARACTERS = 200
"""Bounds how much of a client's text an error message repeats."""


@dataclass(frozen=True, slots=True)
class Answer:
    """A JSON response that the gateway makes itself."""

    status: int
    document: dict[str, Any]


@dataclass(frozen=True, slots=True)
class Destination:
    """The service for a request, and the path and query to send to it; empty to keep the client's."""

    service: Service
    target: str = ""


def look_up(directory: Directory, request: Request) -> Destination | Answer | None:
    """Return a request's service or the gateway's own answer, or None if the request's model must decide."""
    if request.target.startswith(PATH_PREFIX):
        found = directory.by_path(request.target)
        name = request.path.removeprefix(PATH_PREFIX).partition("/")[0]
        return Destination(*found) if found else _unknown_service(directory, name)
    if name := request.service_name:
        service = directory.by_name(name)
        return Destination(service) if service else _unknown_service(directory, name)
    if request.method == "GET" and f"{request.path}/".startswith(f"{MODELS_PATH}/"):
        return _describe_models(directory, unquote(request.path[len(MODELS_PATH) + 1 :]))
    if response_id := request.response_id:
        service = directory.by_stored_response(response_id)
        message = f"Response with id {_quoted(response_id)} not found."
        return Destination(service) if service else error(HTTPStatus.NOT_FOUND, message, "not_found")
    request.model = request.model_in_query
    return None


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


def _describe_models(directory: Directory, name: str) -> Answer:
    """Answer with the list of all models, or with one of them if `name` is not empty."""
    for service in directory:
        service.refresh_models_if_old()
    cards = directory.cards()
    if not name:
        return Answer(HTTPStatus.OK, {"object": "list", "data": cards})
    card = next((card for card in cards if card["id"] == name), None)
    return unknown_model(directory, name) if card is None else Answer(HTTPStatus.OK, card)


def _quoted(text: str) -> str:
    """Quote a client's text for a message, shortened if necessary."""
    return f"`{text[:MAX_QUOTED_CHARACTERS]}`"
