"""Finds a request's service: by its name, its model or its state.

The lookups are in `lookup`. This module orders them, and waits for a body, a model list or a report where needed.
"""

import asyncio
from collections.abc import Mapping, Sequence
from http import HTTPStatus
from typing import Any, Protocol

from trimtab_gateway.grpc.stream import UNAVAILABLE, GrpcError
from trimtab_gateway.pool.model_lists import MIN_REFRESH_SECONDS, REFRESH_SECONDS
from trimtab_gateway.request.answer import Answer, Answered
from trimtab_gateway.request.document import Excerpt
from trimtab_gateway.request.headers import MODELS_HEADER, Request
from trimtab_gateway.request.traffic import JOB
from trimtab_gateway.scheduling.context import Prompts
from trimtab_gateway.services import access, lookup
from trimtab_gateway.services.by_state import find_by_state
from trimtab_gateway.services.directory import PATH_PREFIX, Directory
from trimtab_gateway.services.fleet import choose_service
from trimtab_gateway.services.loaded_models import list_loaded_models, servers_to_ask
from trimtab_gateway.services.lookup import Destination
from trimtab_gateway.services.model_search import ModelSearch
from trimtab_gateway.services.service import Service

LISTING_WAIT_SECONDS = 1.2 * MIN_REFRESH_SECONDS
"""How long a request for the models waits for new lists. A server that hangs delays it by this much."""
LISTING_POLL_SECONDS = 0.01
"""How often that request checks for them."""


class RequestBody(Protocol):
    """What the search for a service needs from a request's body. See `stages.body.Body`."""

    is_read: bool
    document: Mapping[str, Any] | None
    named_models: list[str] | None
    excerpt: Excerpt

    @property
    def prompts(self) -> Prompts:
        """The hashed prompt for each pool that may get the request."""

    async def read_model(self) -> bool:
        """Read the body. Return False if the proxy cannot deliver it."""

    async def read_for(self, destination: Destination) -> None:
        """Read the body of a request whose service is known."""

    def hash_prompts(self, services: Sequence[Service]) -> None:
        """Hash the prompt for these services, and drop the document."""

    def plan_prefills(self, services: Sequence[Service]) -> None:
        """Work out how these services could split the request, and drop the document."""

    async def wait_for_previous_response(self) -> None:
        """Wait briefly if the server of the previous response may be about to be reported."""


class ServiceFinder:
    """The search for one request's service."""

    def __init__(self, directory: Directory, model_search: ModelSearch, request: Request, body: RequestBody) -> None:
        self._directory = directory
        self._model_search = model_search
        self._request = request
        self._body = body

    async def find(self) -> Destination:
        """Return the request's service, or raise `Answered` if the gateway answers it itself."""
        directory = self._directory
        request = self._request
        request.prompt_api = lookup.find_prompt_api(directory.shared.profiles, directory, request)
        if MODELS_HEADER in request.headers:
            await self._answer_limited_list()
        may_use_alias = directory.aliases and request.target.startswith(PATH_PREFIX)
        is_bound_job = request.traffic is JOB and "/" in request.service_name
        has_lost_service = is_bound_job and directory.by_name(request.service_name) is None
        only = None if may_use_alias or has_lost_service else directory.only()
        found = await (self._among_all() if only is None else self._with_only_service(only))
        if isinstance(found, Answer):
            raise Answered(found)
        if found.target:
            request.set_target(found.target)
        if only is None:  # the service's own servers decide what the path means
            request.prompt_api = lookup.find_prompt_api(directory.shared.profiles, [found.service], request)
        request.classification = None  # a choice between services may have classified it for another
        if request.is_application:
            await self._check_access(found)
        request.model = found.service.pool.routes.classify(request).values.get("model", request.model)
        if len(servers := servers_to_ask(found.service, request)) > 1:  # one of them checks the client's credentials
            answer = await asyncio.create_task(list_loaded_models(servers, directory.shared.model_client))
            return Destination(found.service, found.target, answer, (HTTPStatus.OK,))
        return found

    async def _answer_limited_list(self) -> None:
        """Raise `Answered` with the list of models, if the request asks for it with a key that is limited to some."""
        allowed = self._request.allowed_models
        if allowed is not None and access.asks_for_list(self._directory, self._request):
            await self._refresh_model_lists(REFRESH_SECONDS)
            raise Answered(access.list_models(self._directory, self._request, allowed))

    async def _check_access(self, destination: Destination) -> None:
        """Raise `Answered` unless an application's key may send the request to its service."""
        request = self._request
        service = destination.service
        access.check_route(service, request)
        if (allowed := request.allowed_models) is None:
            return
        if not service.pool.models.cards():
            await self._refresh_model_lists(REFRESH_SECONDS)
        if self._directory.is_granted_by_name(service, allowed):
            return
        await self._answer_limited_list()  # the path may have lost the service's name
        if request.may_name_model and service.pool.models.cards() and not service.names_model_in_path:
            await self._body.read_for(destination)
        access.check_models(self._directory, service, request, allowed, self._body.named_models)

    async def _among_all(self) -> Destination | Answer:
        """Find the service by the request's headers, or else by its body."""
        directory = self._directory
        request = self._request
        if not directory.is_ready:
            raise GrpcError(UNAVAILABLE, "the services are not known yet")
        if (found := lookup.by_name(directory, request)) is not None:
            return found
        if lookup.asks_for_models(request):
            await self._refresh_model_lists(REFRESH_SECONDS)
            return lookup.for_models(directory, request)
        if lookup.with_native_list(directory, request):
            await self._refresh_model_lists(REFRESH_SECONDS)
            return lookup.for_native_list(directory, request)
        if request.method != "OPTIONS" and (response_id := request.response_id):
            return await self._by_stored_response(response_id)
        request.model = lookup.model_in_path(directory, request) or request.model_in_query
        if not request.model and request.may_name_model:
            await self._body.read_model()
        return await (self._by_model() if request.model else self._without_model())

    async def _with_only_service(self, service: Service) -> Destination | Answer:
        """Use the only service, after bringing its models up to date if the request depends on that."""
        directory = self._directory
        request = self._request
        if lookup.asks_for_models(request) and request.path == lookup.MODELS_PATH:
            await self._refresh_model_lists(MIN_REFRESH_SECONDS)
            return lookup.for_models(directory, request)
        if lookup.with_native_list(directory, request):
            await self._refresh_model_lists(MIN_REFRESH_SECONDS)
            return lookup.for_native_list(directory, request)
        unidentified = directory.unidentified
        if unidentified and self._must_check_model() and await self._body.read_model():
            if request.model and request.model not in unidentified.listed_models:
                return await self._by_model()
            return await self._among_model_owners([service])
        if lookup.may_name_new_model(service, request) and await self._body.read_model():
            return await (self._by_model() if request.model else self._without_model())
        return Destination(service)

    def _must_check_model(self) -> bool:
        """Return whether the only service may be the wrong one for a request that has not chosen it by name."""
        directory = self._directory
        request = self._request
        if not (lookup.forbids_guess(directory, request) and request.may_name_model):
            return False
        return not (request.service_name and directory.by_name(request.service_name))

    async def _refresh_model_lists(self, max_age_seconds: float) -> None:
        """Wait briefly for the model lists that are older than this."""
        clock = self._directory.shared.clock
        discoveries = [service.discovery for service in self._directory if service.pool.models.is_enabled]
        current_from = {discovery: discovery.refresh_for_listing(max_age_seconds) for discovery in discoveries}
        deadline = clock.monotonic() + LISTING_WAIT_SECONDS
        while clock.monotonic() < deadline:
            if all(discovery.refreshed_at >= since for discovery, since in current_from.items()):
                return
            await asyncio.sleep(LISTING_POLL_SECONDS)

    async def _by_stored_response(self, response_id: str) -> Destination | Answer:
        """Find the service that has stored a response, after a short wait if none is known to."""
        body = self._body
        holder = self._directory.by_stored_response(response_id)
        if holder is None and (holder := await find_by_state(self._directory, self._request, body.excerpt)):
            body.hash_prompts([holder])
            return Destination(holder)
        if holder is None and body.document is not None:
            body.document = {"previous_response_id": response_id}  # spares hashing the prompt for every service
        body.hash_prompts(list(self._directory) if holder is None else [holder])
        await body.wait_for_previous_response()
        return lookup.for_stored_response(self._directory, response_id)

    async def _by_model(self) -> Destination | Answer:
        """Find the services that have the request's model, after a search if none is known to."""
        directory = self._directory
        request = self._request
        if services := directory.by_model(request.model):
            return await self._among_model_owners(services)
        if not lookup.forbids_guess(directory, request) and (services := lookup.for_any_model(directory, request)):
            return self._best_of(services)
        if self._model_search.is_full:
            return lookup.without_guess(directory, request) or lookup.unknown_model(directory, request.model)
        self._body.plan_prefills(list(directory))
        if services := await self._model_search.find(request.model):
            return await self._among_model_owners(services)
        request.has_unlisted_model = True
        return (
            lookup.without_guess(directory, request)
            or lookup.for_native_route(directory, request)
            or lookup.for_unlisted_model(directory, request.model)
        )

    async def _without_model(self) -> Destination | Answer:
        """Find the service for a request that names no model."""
        previous_id = (self._body.document or {}).get("previous_response_id")
        if previous_id and isinstance(previous_id, str):
            return await self._by_stored_response(previous_id)
        if holder := await find_by_state(self._directory, self._request, self._body.excerpt):
            return self._best_of([holder])
        found = lookup.for_no_model(self._directory, self._request)
        return found if isinstance(found, Answer) else self._best_of(found)

    def _best_of(self, services: Sequence[Service]) -> Destination:
        """Choose the one of these services that has the best server, whichever model it runs."""
        self._body.hash_prompts(services)
        return Destination(choose_service(services, self._request, self._body.prompts, self._directory.shared))

    async def _among_model_owners(self, services: Sequence[Service]) -> Destination | Answer:
        """Choose between the services that have the model, once it is known where any previous response is stored."""
        directory = self._directory
        request = self._request
        if self._body.is_read:
            self._body.hash_prompts(services)
        if len(services) == 1:
            return Destination(services[0])
        if (holder := await find_by_state(directory, request, self._body.excerpt)) and holder in services:
            return Destination(holder)
        request.has_several_services = True
        await self._body.wait_for_previous_response()
        if remaining := directory.by_model(request.model):  # policies may be removed during the wait
            chosen = choose_service(remaining, request, self._body.prompts, directory.shared)
            directory.shortages.last_chosen[request.model] = chosen
            return Destination(chosen)
        return lookup.unknown_model(directory, request.model)
