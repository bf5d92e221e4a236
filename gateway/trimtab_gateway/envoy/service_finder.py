"""The part of an ext_proc stream that finds a request's service: by its name, its model or a stored response.

The lookups are in `services/`. This module orders them, and waits for a body, a model list or a report where needed.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from types import MappingProxyType
from typing import Any

from trimtab.balancer.shared_state import RESPONSE_RECORD_POLL_SECONDS, RESPONSE_RECORD_WAIT_SECONDS
from trimtab_gateway.envoy import replies
from trimtab_gateway.envoy.body_reader import BodyReader
from trimtab_gateway.envoy.prefill import PrefillPlan
from trimtab_gateway.grpc.stream import UNAVAILABLE, GrpcError
from trimtab_gateway.pool.discovery import MIN_REFRESH_SECONDS, REFRESH_SECONDS
from trimtab_gateway.request.headers import Request
from trimtab_gateway.scheduling.context import Prompts
from trimtab_gateway.services import lookup
from trimtab_gateway.services.directory import PATH_PREFIX, Directory
from trimtab_gateway.services.fleet import choose_service
from trimtab_gateway.services.service import Service

LISTING_WAIT_SECONDS = 1.2 * MIN_REFRESH_SECONDS
"""How long a request for the models waits for new lists. A server that hangs delays it by this much."""
LISTING_POLL_SECONDS = 0.01
"""How often that request checks for them."""

_Lookup = Callable[[Directory, Request], lookup.Destination | lookup.Answer]

NO_REQUEST = Request({}, has_body=False)


class ServiceFinder(BodyReader):
    """Leads one request to `_enter` or `_answer`, which `ExtProcStream` implements."""

    _request = NO_REQUEST
    _destination: lookup.Destination | None = None
    _prompts: Prompts = MappingProxyType({})
    _prefill_plans: Mapping[Service, PrefillPlan] = MappingProxyType({})
    _response_wait_seconds = RESPONSE_RECORD_WAIT_SECONDS  # what is left of the wait for a stored response
    _parse_seconds = 0.0
    _is_model_unlisted = False

    def _enter(self, service: Service) -> None:
        """Continue with the service that was found. Subclasses override this."""
        raise NotImplementedError

    def _answer(self, answer: lookup.Answer) -> None:
        """Answer the request without a server. Subclasses override this."""
        raise NotImplementedError

    def _ask_for_body(self, fallback: replies.Route) -> None:
        """Get the body, and call `_find_model` with it. Subclasses override this."""
        raise NotImplementedError

    def on_search_aborted(self) -> None:
        """Refuse the request, because the search for its model cannot go on. Subclasses override this."""
        raise NotImplementedError

    def _find_service(self) -> None:
        """Continue with the service that the headers lead to, or get the body if its model must decide."""
        directory = self.picker.directory
        request = self._request
        request.prompt_api = lookup.find_prompt_api(directory, request)
        may_use_alias = directory.aliases and request.target.startswith(PATH_PREFIX)
        if (service := directory.only()) is not None and not may_use_alias:
            self._use_only_service(service)
        elif not directory.is_ready:
            raise GrpcError(UNAVAILABLE, "the services are not known yet")
        elif (found := lookup.by_name(directory, request)) is not None:
            self._follow(found)
        elif lookup.asks_for_models(request):
            self._refresh_and_list_models(REFRESH_SECONDS, lookup.for_models)
        elif lookup.with_native_list(directory, request):
            self._refresh_and_list_models(REFRESH_SECONDS, lookup.for_native_list)
        elif request.method != "OPTIONS" and (response_id := request.response_id):
            self._find_stored_response(response_id, None)
        else:
            request.model = request.model_in_query
            if not request.model and request.may_name_model and self._can_get_body():
                self._ask_for_body(replies.Route())
            else:
                self._find_model(None)

    def _use_only_service(self, service: Service) -> None:
        """Enter the only service, after bringing its models up to date if the request depends on that."""
        request = self._request
        if lookup.asks_for_models(request) and request.path == lookup.MODELS_PATH:
            self._refresh_and_list_models(MIN_REFRESH_SECONDS, lookup.for_models)
        elif lookup.with_native_list(self.picker.directory, request):
            self._refresh_and_list_models(MIN_REFRESH_SECONDS, lookup.for_native_list)
        elif lookup.may_name_new_model(service, request) and self._can_get_body():
            self._ask_for_body(replies.Route())
        else:
            self._enter(service)

    def _select(self, service: Service) -> None:
        """Enter a service, whose servers decide what the request's path means."""
        self._request.prompt_api = lookup.find_prompt_api([service], self._request)
        self._enter(service)

    def _follow(self, found: lookup.Destination | lookup.Answer) -> None:
        """Enter the service that a lookup has found, or send its answer."""
        if isinstance(found, lookup.Answer):
            self._answer(found)
            return
        self._destination = found
        if found.target:
            self._request.headers = {**self._request.headers, ":path": found.target}
        self._select(found.service)

    def _refresh_and_list_models(self, max_age_seconds: float, list_models: _Lookup) -> None:
        """Answer a request for the models, after a short wait for the lists that are older than this."""
        directory = self.picker.directory
        clock = directory.shared.clock
        discoveries = [service.discovery for service in directory if service.pool.models.is_enabled]
        current_from = {discovery: discovery.refresh_for_listing(max_age_seconds) for discovery in discoveries}
        deadline = clock.monotonic() + LISTING_WAIT_SECONDS

        def answer_if_current() -> None:
            """Answer, or look again soon."""
            if clock.monotonic() < deadline and any(d.refreshed_at < since for d, since in current_from.items()):
                self.resume_after(LISTING_POLL_SECONDS, answer_if_current)
                self.wait()
            else:
                self._follow(list_models(directory, self._request))

        answer_if_current()

    def _find_stored_response(self, response_id: str, document: Mapping[str, Any] | None) -> None:
        """Continue with the service that has stored a response, after a short wait if none is known to."""
        directory = self.picker.directory
        holder = directory.by_stored_response(response_id)
        services = list(directory) if holder is None else [holder]
        self._read_prompts(services, document if holder or document is None else {"previous_response_id": response_id})
        self._enter_stored_response(response_id)

    def _enter_stored_response(self, response_id: str) -> None:
        """Look up a stored response, once no report of it is expected."""
        if self._delay_for_stored_response(partial(self._enter_stored_response, response_id)):
            self.wait()
        else:
            self._follow(lookup.for_stored_response(self.picker.directory, response_id))

    def _can_get_body(self) -> bool:
        """Return whether the proxy can deliver the body before it routes the request, and warn if not."""
        if self.can_get_body() and ":path" in self._request.headers:
            return True
        self.picker.warn_about_proxy(
            "the proxy does not send prompts, so requests are not routed by their prefix or model; "
            "its ext_proc filter needs allow_mode_override and allowed_headers"
        )
        return False

    def _find_model(self, document: Mapping[str, Any] | None) -> None:
        """Continue with the services that have the request's model, after a search if none is known to."""
        directory = self.picker.directory
        model = self._request.model
        if not model:
            self._find_default_service(document)
        elif services := directory.by_model(model):
            self._choose_service(services, document)
        elif services := lookup.for_any_model(directory, self._request):
            self._choose_without_model(services, document)
        elif self.picker.model_search.start(self, model):
            for service in directory:
                self._plan_prefill(service, document)
            self.wait()
        else:
            self._answer(lookup.unknown_model(directory, model))

    def _find_default_service(self, document: Mapping[str, Any] | None) -> None:
        """Continue with a request that names no model."""
        directory = self.picker.directory
        previous_id = None if document is None else document.get("previous_response_id")
        if previous_id and isinstance(previous_id, str):
            self._find_stored_response(previous_id, document)
            return
        found = lookup.for_no_model(directory, self._request)
        if isinstance(found, lookup.Answer):
            self._answer(found)
        else:
            self._choose_without_model(found, document)

    def _choose_without_model(self, services: Sequence[Service], document: Mapping[str, Any] | None) -> None:
        """Enter the one of these services that has the best server, whichever model it runs."""
        self._read_prompts(services, document)
        self._select(choose_service(services, self._request, self._prompts, self.picker.directory.shared))

    def on_search_done(self, services: Sequence[Service]) -> None:
        """Continue with the services that have the model, or may have it. The prompt was not kept, to save memory."""
        self._is_model_unlisted = not services
        if services:
            self.proceed(partial(self._choose_service, services, None))
        else:
            directory = self.picker.directory
            request = self._request
            found = lookup.for_native_route(directory, request) or lookup.for_unlisted_model(directory, request.model)
            self.proceed(partial(self._follow, found))

    def _choose_service(self, services: Sequence[Service], document: Mapping[str, Any] | None) -> None:
        """Enter the one of these services that has the best server for the request."""
        if self.has_read_body:
            self._read_prompts(services, document)
        if len(services) == 1:
            self._select(services[0])
        else:
            self._request.has_several_services = True
            self._enter_best_service()

    def _enter_best_service(self) -> None:
        """Choose between the services that have the model, once it is known where any previous response is stored."""
        directory = self.picker.directory
        if self._delay_for_stored_response(self._enter_best_service):
            self.wait()
        elif services := directory.by_model(self._request.model):
            self._select(choose_service(services, self._request, self._prompts, directory.shared))
        else:  # their policies were removed during the wait
            self._answer(lookup.unknown_model(directory, self._request.model))

    def _read_prompts(self, services: Sequence[Service], document: Mapping[str, Any] | None) -> None:
        """Hash the prompt in the parsed body, or the id of the stored response that the path names."""
        clock = self.picker.directory.shared.clock
        started_at = clock.monotonic()
        self._prompts = prompts = {}
        for service in services:
            if (prompt := service.scheduler.read_prompt(self._request, document)) is not None:
                prompts[service.pool] = prompt
            if service.prefill is not None:
                self._plan_prefill(service, document)
        self._parse_seconds += clock.monotonic() - started_at

    def _plan_prefill(self, service: Service, document: Mapping[str, Any] | None) -> PrefillPlan | None:
        """Return the plan for a request to a decode service. The first call makes it, as the body is not kept."""
        if service.prefill is not None and (document is not None or service not in self._prefill_plans):
            is_foreign = self.modes.must_echo("request_body")
            plan = PrefillPlan(
                self.picker, service, service.prefill, self._request, document, is_foreign_proxy=is_foreign
            )
            self._prefill_plans = {**self._prefill_plans, service: plan}
        return self._prefill_plans.get(service)

    def _delay_for_stored_response(self, retry: Callable[[], None]) -> bool:
        """Schedule `retry` and return True if Envoy or another gateway may be about to report the previous response."""
        for pool, prompt in self._prompts.items():
            if not prompt.previous_response or pool.state.server_of_previous_response(prompt):
                return False
        # Each call also prompts a read of that pool's shared log, so none may be skipped.
        sharing = [pool for pool, prompt in self._prompts.items() if pool.state.awaits_response_record(prompt)]
        may_be_reported = bool(sharing or (self._prompts and self.picker.awaiting_response_id))
        if not may_be_reported or self._response_wait_seconds <= 0.0:
            return False
        self._response_wait_seconds -= RESPONSE_RECORD_POLL_SECONDS
        self.resume_after(RESPONSE_RECORD_POLL_SECONDS, retry)
        return True
