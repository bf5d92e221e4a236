"""What routing keeps of a request's body: its model, its hashed prompts, and how it may be split."""

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any

from trimtab.balancer.prompt import Prompt
from trimtab.balancer.shared_state import RESPONSE_RECORD_POLL_SECONDS, RESPONSE_RECORD_WAIT_SECONDS
from trimtab_gateway.admission.passage import Passage
from trimtab_gateway.envoy import replies
from trimtab_gateway.envoy.proxy import Proxy
from trimtab_gateway.follow_ups.follow_up import FollowUp
from trimtab_gateway.grpc.call import OutOfMemory
from trimtab_gateway.pool.server import ServerPool
from trimtab_gateway.profiles.routes import MAX_CACHED_CHARACTERS, find_model_fields
from trimtab_gateway.request.answer import NO_ROOM_FOR_BODY, Answered
from trimtab_gateway.request.checkpoint import CheckpointScanner, may_have_fields
from trimtab_gateway.request.document import NO_EXCERPT, parse_or_scan, read_body, take_excerpt
from trimtab_gateway.request.models import models_in_body
from trimtab_gateway.services.lookup import Destination
from trimtab_gateway.services.service import Service
from trimtab_gateway.stages.body_transfer import BodyTransfer
from trimtab_gateway.stages.prefill import PrefillPlan

_NO_ROUTE = replies.Route()


class Body:
    """One request's body, which is read when the first stage needs it.

    Attributes:
        is_read: whether it has been parsed, or given up on.
        document: the parsed JSON. It is dropped once it is hashed, so that a waiting request takes little memory.
        prompts: the hashed prompt for each pool that may get the request.
        named_models: for a key that is limited to models, all that the body names; None if that is uncertain.
        parse_seconds: the time that parsing and hashing have taken.
    """

    def __init__(self, proxy: Proxy, transfer: BodyTransfer) -> None:
        self._proxy = proxy
        self._transfer = transfer
        self._request = proxy.request
        self._clock = proxy.picker.directory.shared.clock
        self._prefill_plans: dict[Service, PrefillPlan] = {}
        self._response_wait_seconds = RESPONSE_RECORD_WAIT_SECONDS  # what is left of the wait for a stored response
        self.is_read = False
        self.document: Mapping[str, Any] | None = None
        self.prompts: dict[ServerPool, Prompt] = {}
        self.named_models: list[str] | None = None
        self.excerpt = NO_EXCERPT
        self.parse_seconds = 0.0

    def reserve_memory(self, service: Service) -> None:
        """Reserve the proxy's memory, also for a later copy, so that no request is refused after a cold start."""
        self._transfer.reserve(is_copied=not self.is_read and service.needs_body(self._request))

    # Reading

    async def read_model(self) -> bool:
        """Read the body before its service is known. Return False if the proxy cannot deliver it."""
        if not self._check_proxy():
            return False
        await self._read(_NO_ROUTE, may_be_skipped=False)
        return True

    async def read_for(self, destination: Destination) -> None:
        """Read the body whether or not its service needs it, if the proxy can deliver it, and hash the prompt."""
        if not self.is_read and self._check_proxy():
            await self._read(self._proxy.route_to(destination, ""), may_be_skipped=False)
            self.hash_prompts([destination.service])

    async def find_holder(self, destination: Destination, follow_up: FollowUp) -> None:
        """Bind the request to the server that has its state, after reading a body that may name that."""
        if not (follow_up.is_searched or follow_up.has_session or follow_up.rules.ids):
            return
        service = destination.service
        if not self.is_read and follow_up.needs_body and self._transfer.is_possible:
            model = self._request.model
            fallback = self._choose_fallback(destination) or self._proxy.route_to(destination, "")
            await self._read(fallback, may_be_skipped=False)
            self._transfer.reserve(is_copied=False)
            self._request.model = model or self._request.model
            self.hash_prompts([service])
        try:
            await follow_up.find_holder(self.excerpt)
        except OutOfMemory:  # a failed call would let the proxy choose any server
            raise Answered(NO_ROOM_FOR_BODY) from None

    async def read_prompt(self, destination: Destination, *, may_be_skipped: bool) -> None:
        """Read the body if its service needs it and the proxy can deliver it, and hash the prompt.

        Args:
            may_be_skipped: whether the proxy should route by load if the picker has no memory for the body.
        """
        if self.is_read:
            return
        service = destination.service
        if not (service.reads_prompts or service.prefill or self.prompts):
            return
        is_wanted = service.reads_prompts and self._check_proxy() and service.needs_body(self._request)
        if is_wanted and (fallback := self._choose_fallback(destination)) is not None:
            try:
                await self._read(fallback, may_be_skipped=may_be_skipped)
            except OutOfMemory:
                service.scheduler.metrics.unread_prompts += not self._transfer.is_streamed
                raise
            self._transfer.reserve(is_copied=False)
        self.hash_prompts([service])

    async def read_checkpoint(self, destination: Destination, passage: Passage) -> None:
        """Find the model that an inference request needs in memory, if its route names any and memory is spare."""
        request = self._request
        pool = destination.service.pool
        classification = pool.routes.classify(request)
        if not (classification.is_inference and request.content_length) or classification.route.is_full_duplex:
            return
        history = classification.history or pool.routes.histories.of_request(request.method, request.path)
        sampler = history.model_sampler
        is_due = sampler.take_read(self._clock.monotonic(), swaps_models=pool.swaps_models)
        if not self.is_read:
            is_wanted = is_due and self._can_use_checkpoint(pool)
            if not is_wanted or (fallback := self._choose_fallback(destination)) is None:
                return
            scanner = self._new_scanner()
            data = await self._transfer.fetch_optional(fallback, scanner, may_be_skipped=passage.is_exempt)
            self.is_read = True
            request.checkpoint = scanner.find(None if data is None else parse_or_scan(data, scanner))
        sampler.record(request.checkpoint)

    def _choose_fallback(self, destination: Destination) -> replies.Route | None:
        """Return the route to send with a request for the body; None if that needs a server and there is none."""
        if self._proxy.inline_body:
            return _NO_ROUTE
        address = destination.service.scheduler.suggest(self._request)
        return self._proxy.route_to(destination, address) if address else None

    def _can_use_checkpoint(self, pool: ServerPool) -> bool:
        """Return whether the body could show a model that a server may have to load."""
        if self._request.model or not may_have_fields(self._request):
            return False
        is_available = (
            self._proxy.modes.are_announced and self._transfer.is_possible and self._transfer.has_spare_memory
        )
        return is_available and not all(engine.keeps_its_models for engine in pool.engines)

    def _new_scanner(self) -> CheckpointScanner:
        routes = self._proxy.picker.directory.shared.profiles.model_field_routes
        fields = find_model_fields(routes, self._request.path[:MAX_CACHED_CHARACTERS])
        return CheckpointScanner(fields, self._request.headers)

    def _check_proxy(self) -> bool:
        """Return whether the proxy can deliver the body before it routes the request, and warn if not."""
        if self._transfer.is_possible:
            return True
        self._proxy.picker.warn_about_proxy(
            "the proxy does not send prompts, so requests are not routed by their prefix or model; "
            "its ext_proc filter needs allow_mode_override and allowed_headers"
        )
        return False

    async def _read(self, fallback: replies.Route, *, may_be_skipped: bool) -> None:
        """Fetch and parse the body, and set the request's model."""
        scanner = self._new_scanner()
        data = await self._transfer.fetch(fallback, scanner, may_be_skipped=may_be_skipped)
        started_at = self._clock.monotonic()
        self.is_read = True
        self.document = None if data is None else read_body(self._request, data, scanner)
        if data is not None and self.document is not None:
            names = self._proxy.picker.directory.shared.profiles.state_names
            self.excerpt = take_excerpt(self._request, data, self.document, names)
        if data is not None and self._request.allowed_models is not None:
            self.named_models = models_in_body(self._request, data)
        if self.document is None and scanner.candidates:
            known = filter(self._proxy.picker.directory.by_model, scanner.candidates)
            self._request.model = next(known, scanner.candidates[0])
        checkpoint = scanner.find(self.document)
        self._request.checkpoint = self._request.model if checkpoint in scanner.candidates else checkpoint
        self.parse_seconds = self._clock.monotonic() - started_at

    # What is kept

    def hash_prompts(self, services: Sequence[Service]) -> None:
        """Hash the prompt, or the id of the stored response that the path names, and drop the document."""
        started_at = self._clock.monotonic()
        self.prompts = {}
        for service in services:
            if (prompt := service.scheduler.read_prompt(self._request, self.document)) is not None:
                self.prompts[service.pool] = prompt
        self.plan_prefills(services)
        self.parse_seconds += self._clock.monotonic() - started_at

    def plan_prefills(self, services: Sequence[Service]) -> None:
        """Work out how each decode service among these could split the request, and drop the document."""
        for service in services:
            if service.prefill is not None and (self.document is not None or service not in self._prefill_plans):
                self._prefill_plans[service] = PrefillPlan(
                    self._proxy.picker,
                    service,
                    service.prefill,
                    self._request,
                    self.document,
                    is_foreign_proxy=self._transfer.is_streamed,
                )
        self.document = None

    def take_prefill_plan(self, service: Service, passage: Passage) -> PrefillPlan | None:
        """Return the plan for a request to a decode service, and have admission find room for both its parts."""
        if service.prefill is None:
            return None
        self.plan_prefills([service])
        plan = self._prefill_plans[service]
        self._proxy.facts.prefill_server = ""
        if plan.refusal is not None:
            passage.reject(plan.refusal)
        passage.waiter.remote_prefill = plan.split
        return plan

    async def wait_for_previous_response(self) -> None:
        """Wait briefly if Envoy or another gateway may be about to report where the previous response is stored."""
        if self._request.holder is not None:
            return
        while self._expects_response_record() and self._response_wait_seconds > 0.0:
            self._response_wait_seconds -= RESPONSE_RECORD_POLL_SECONDS
            try:
                await asyncio.sleep(RESPONSE_RECORD_POLL_SECONDS)
            except OutOfMemory:  # a failed call would become a 500, or bypass admission
                raise Answered(NO_ROOM_FOR_BODY) from None

    def _expects_response_record(self) -> bool:
        """Return whether the request continues a response whose server is unknown, but may still be reported."""
        for pool, prompt in self.prompts.items():
            if not prompt.previous_response or pool.state.server_of_previous_response(prompt):
                return False
        # Each call also prompts a read of that pool's shared log, so none may be skipped.
        sharing = [pool for pool, prompt in self.prompts.items() if pool.state.awaits_response_record(prompt)]
        return bool(sharing or (self.prompts and self._proxy.picker.awaiting_response_id))
