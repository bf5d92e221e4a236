"""Envoy's external processing (ext_proc), in the Gateway API Inference Extension's Endpoint Picker Protocol.

Each gRPC stream carries one HTTP request through these stages: parse it (`request`), find its service
(`service_finder`), admit it (`admission`), and pick a server (`scheduling`). The body is obtained when the first stage
needs it.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from trimtab_gateway import http_status
from trimtab_gateway.admission.counters import Refusal
from trimtab_gateway.admission.messages import describe_refusal
from trimtab_gateway.admission.waiter import Need, Waiter
from trimtab_gateway.envoy import replies
from trimtab_gateway.envoy.body_modes import BodyModes
from trimtab_gateway.envoy.prefill import PrefillPlan
from trimtab_gateway.envoy.protos import ProcessingRequest, header_map, metadata_string, namespace_of, parse_message
from trimtab_gateway.envoy.response import ResponseTracker, as_integer
from trimtab_gateway.envoy.service_finder import NO_REQUEST, ServiceFinder
from trimtab_gateway.envoy.token_events import marker_for
from trimtab_gateway.grpc.stream import INTERNAL, UNAVAILABLE, GrpcError
from trimtab_gateway.request.cors import ALLOW_ORIGIN
from trimtab_gateway.request.document import ModelScanner, read_body
from trimtab_gateway.request.headers import PRIORITY_HEADER, TENANT_HEADER, Request
from trimtab_gateway.request.proxy_buffers import UNKNOWN_SERVICE
from trimtab_gateway.request.routes import is_inference
from trimtab_gateway.scheduling.assignment import Assignment
from trimtab_gateway.scheduling.filters.context_length import estimate_tokens
from trimtab_gateway.scheduling.scheduler import UnknownServers
from trimtab_gateway.services import lookup
from trimtab_gateway.services.fleet_commands import FleetCommand, is_command
from trimtab_gateway.services.service import Service

PATH = b"/envoy.service.ext_proc.v3.ExternalProcessor/Process"
SERVED = "x-gateway-destination-endpoint-served"
UPLOAD_NAMESPACE = "trimtab.upload"
"""Metadata in which the bundled Envoy names a body that has no length, for its reports of the size."""
SUBSET = "x-gateway-destination-endpoint-subset"


def _subset_hint(message: ProcessingRequest) -> frozenset[str] | None:
    """Return the addresses to which the proxy restricts a request, given as a list or separated by commas."""
    hint = namespace_of(message.metadata_context, "envoy.lb.subset_hint").get(SUBSET)
    if hint is None:
        return None
    texts = [hint.string_value, *(value.string_value for value in hint.list_value.values)]
    return frozenset(address.strip() for text in texts for address in text.split(","))


class ExtProcStream(ServiceFinder):
    """One proxied HTTP request, from its headers until the response ends or the client disconnects."""

    _response: ResponseTracker | None = None
    _reset: FleetCommand | None = None
    _prefill: PrefillPlan | None = None
    _upload_id = ""
    _body_bytes = 0  # as announced or reported
    _policy = UNKNOWN_SERVICE  # whose share of the proxy's memory the body takes
    _has_service = False
    _service: Service  # these two are set once `_has_service` is true
    _waiter: Waiter

    def on_message(self, data: bytes) -> None:
        """Handle one ext_proc message: route on the request's headers or body, and track the response."""
        message = parse_message(ProcessingRequest, data)
        if message.HasField("request_headers"):
            self._on_request_headers(message)
        elif message.HasField("response_headers"):
            self._on_response_headers(message)
        elif not self.take_request_part(message):
            is_response = message.HasField("response_body") or message.HasField("response_trailers")
            if is_response and self._response is not None and self._response.on_body_or_trailers(message):
                self._on_first_token(self._response.assignment)
            self.pass_on(message)

    # Parsing

    def _on_request_headers(self, message: ProcessingRequest) -> None:
        """Parse the request's headers, and find its service by them if they suffice."""
        if self._request is not NO_REQUEST:
            raise GrpcError(INTERNAL, "a second request on one call")
        if message.HasField("protocol_config"):
            config = message.protocol_config
            self.modes = BodyModes(config.request_body_mode, config.response_body_mode, are_announced=True)
        subset = _subset_hint(message)
        headers = header_map(message.request_headers.headers)
        self._request = request = Request(headers, not message.request_headers.end_of_stream, subset)
        request.pool_ips = self.picker.directory.inference_pools.ips_for(self.authority)
        self._body_bytes = request.content_length
        if not self._body_bytes and (upload_id := metadata_string(message.metadata_context, UPLOAD_NAMESPACE, "id")):
            self._upload_id = upload_id
            self.picker.uploads[upload_id] = self._on_upload_size
        self._find_service()

    def on_oversized_message(self) -> None:
        """Scan a body that is too large to parse for its model."""
        self.scan_oversized_body()

    def on_body(self, body: bytes | None, scanner: ModelScanner) -> None:
        """Read the model and the prompt from the body, and go on to the stage that was waiting for it."""
        clock = self.picker.directory.shared.clock
        started_at = clock.monotonic()
        document = None if body is None else read_body(self._request, body, scanner)
        if document is None and scanner.candidates:
            known = filter(self.picker.directory.by_model, scanner.candidates)
            self._request.model = next(known, scanner.candidates[0])
        self._parse_seconds = clock.monotonic() - started_at
        if self._has_service:
            self._reserve_buffer()  # frees the copy that was sent here
            self._read_prompts([self._service], document)
            self._seek_admission()
        else:
            self._find_model(document)

    # The proxy's memory

    def _reserve_buffer(self, *, is_copied: bool = False) -> bool:
        """Count the body towards its service's share of the proxy's memory. If it does not fit, refuse the request.

        Args:
            is_copied: whether the proxy also holds a copy, in a message to the picker.
        """
        directory = self.picker.directory
        if self.modes.must_echo("request_body") or directory.proxy_buffers.reserve(
            self, self._policy, self._body_bytes, copies=1 + is_copied, is_shared=directory.shared.routes_by_model
        ):
            return True
        self._refuse_body()
        return False

    def _refuse_body(self) -> None:
        """Answer with 503, and end the call."""
        self._send_answer(replies.no_room_for_body())
        self.finish()

    def _ask_for_body(self, fallback: replies.Route) -> None:
        """Get the body, if the proxy has room for it."""
        if self._reserve_buffer(is_copied=True):
            self.get_body(fallback)

    def _on_upload_size(self, size_bytes: int) -> None:
        """Grow the reservation of a body that has no length. Envoy accepts a refusal at any stage."""
        self._body_bytes = max(self._body_bytes, size_bytes)
        self._reserve_buffer(is_copied=self.has_asked_for_body)

    # Admission

    def _enter(self, service: Service) -> None:
        """Register the request with its service, and hold it if that is in a cold start."""
        queue = service.hold_queue
        if queue.rules is not None and self._request.priority is None:
            message = f"Invalid {PRIORITY_HEADER}; expected high, normal, low or an integer."
            self._answer(lookup.error(http_status.BAD_REQUEST, message, "invalid_priority"))
            return
        self._policy = service.policy
        if service.pool.settings.llm and is_command(self._request) and not self._accept_command(service):
            return
        # The copy is reserved now, so that no request is refused for it after a cold start.
        will_be_copied = not self.has_read_body and service.needs_body(self._request)
        if not self._reserve_buffer(is_copied=will_be_copied):
            return
        self._service = service
        self._waiter = queue.arrive(self, self._request)
        self._has_service = True
        service.refresh_models_if_old()
        if not queue.cold_start.is_active:
            self._get_prompt()
        elif self._is_out_of_memory():
            queue.refuse(self._waiter, Refusal.COLD_START)
        else:
            queue.await_cold_start(self._waiter)
            if not self._waiter.is_decided:
                self.wait()

    def _accept_command(self, service: Service) -> bool:
        """Return whether a command may go to a server, and refuse it if not. Unless it is addressed, it is for all."""
        directory = self.picker.directory
        if self._destination or self._request.model:
            services = directory.by_model(self._request.model) or [service]
        else:
            services = [each for each in directory if each.pool.settings.llm]
        prefill_policies = {each.prefill_policy for each in services}
        services = [*services, *(each for each in directory.all_services if each.policy in prefill_policies)]
        command = FleetCommand(self._request, services, directory.shared.model_client)
        if command.is_reset:
            self._reset = command
        elif not directory.shared.forwards_fleet_commands and (refusal := command.refusal()):
            self._answer(refusal)
            return False
        return True

    def on_cold_start_over(self) -> None:
        """Resume a held request."""
        self.proceed(self._get_prompt)

    def _get_prompt(self) -> None:
        """Get the request's body if its service needs it and the proxy can deliver it; otherwise go on at once."""
        if not self.has_read_body:
            wants_body = (
                self._service.reads_prompts and self._can_get_body() and self._service.needs_body(self._request)
            )
            if wants_body and (fallback := self._service.scheduler.suggest(self._request)):
                self._ask_for_body(self._route_to(fallback))
                return
            self._read_prompts([self._service], None)
        self._seek_admission()

    def _seek_admission(self) -> None:
        """Seek admission, after a short wait if the request refers to a response that no gateway has reported yet."""
        queue = self._service.hold_queue
        sees_first_token = not self.picker.has_outdated_envoy or self.modes.must_echo("response_body")
        need = queue.need_of(self._waiter, sees_first_token=sees_first_token)
        if self._service.prefill is not None:
            self._prefill = self._plan_prefill(self._service, None)
            self._waiter.remote_prefill = self._prefill.split if self._prefill else None
        if self._prefill and self._prefill.refusal:
            self._waiter.is_decided = True
            self._answer(self._prefill.refusal)
        elif self._delay_for_stored_response(self._seek_admission):
            self.wait()
        elif need is not Need.NOTHING and not self._can_hold_body():
            queue.refuse(self._waiter, Refusal.QUEUE_FULL)
        else:
            queue.admit(self._waiter, need, self._prompts.get(self._service.pool))
            if not self._waiter.is_decided:
                self.wait()

    def _can_hold_body(self) -> bool:
        """Return whether the request's body can stay in memory while it waits for admission."""
        queue = self._service.hold_queue
        if queue.is_exempt(self._waiter) and self.is_body_arriving:
            return False  # a memory shortage would drop its further chunks, and it could no longer be forwarded
        is_likely_to_wait = queue.is_backed_up or self._waiter.is_low_priority
        return not (is_likely_to_wait and self._is_out_of_memory())

    def _is_out_of_memory(self) -> bool:
        """Return whether this request's body, if it waited, would take memory that other requests need."""
        return self.keeps_body and self.picker.body_budget.is_half_used

    def on_admitted(self, endpoint: str) -> None:
        """Route the request."""
        self.proceed(partial(self._route, endpoint))

    def on_refused(self, reason: Refusal, retry_after_seconds: int) -> None:
        """Answer with 503 during a cold start, and with 429 under overload."""
        self.discard_body()
        if reason is Refusal.COLD_START:
            reply = replies.retry_later(retry_after_seconds)
        else:
            tenant = None if self._waiter.is_low_priority else self._waiter.tenant.name
            message = describe_refusal(reason, self._service.hold_queue.stated_rules, tenant, retry_after_seconds)
            answer = lookup.error(http_status.TOO_MANY_REQUESTS, message, str(reason))
            reply = replies.json_response(answer.status, answer.document, retry_after_seconds)
        self.proceed(partial(self._send_answer, reply))

    def on_search_aborted(self) -> None:
        """Answer with 503, so that the client asks another gateway."""
        self.on_refused(Refusal.COLD_START, 1)

    def on_wait_expired(self) -> None:
        """Refuse the request if it still waits. Each stage has a shorter limit, but their sum may be longer."""
        if self.paused and self._has_service:
            queue = self._service.hold_queue
            queue.refuse(self._waiter, Refusal.COLD_START if queue.cold_start.is_active else Refusal.TIMEOUT)
        elif self.paused:
            self.picker.model_search.cancel(self)
            self.on_search_aborted()

    def shed(self, reason: str) -> None:
        """Refuse the request if it is not decided yet. A failed call would become a 500, or bypass admission."""
        if self.has_asked_for_body and self._has_service and self._service.hold_queue.is_exempt(self._waiter):
            self._service.scheduler.metrics.unread_prompts += 1
            super().shed(reason)  # the bundled Envoy then uses the server that was suggested for the headers
            return
        if self.has_asked_for_body:
            self.picker.directory.proxy_buffers.refused[self._policy] += 1
            self._refuse_body()
            return
        if not (self.paused and self._has_service):
            super().shed(reason)
            return
        queue = self._service.hold_queue
        if queue.cold_start.is_active:
            queue.refuse(self._waiter, Refusal.COLD_START)
        elif queue.is_exempt(self._waiter) and self.is_body_arriving:
            self._refuse_body()  # chunks have been dropped, so forwarding would truncate it
        else:
            queue.refuse(self._waiter, Refusal.QUEUE_FULL)
        self.finish()

    def _answer(self, answer: lookup.Answer) -> None:
        """Answer the request without a server."""
        self.discard_body()
        self._send_answer(replies.json_response(answer.status, answer.document))

    def _send_answer(self, reply: bytes) -> None:
        """Send one of the gateway's own responses, with the CORS headers that the servers give to its origin."""
        if origin := self._request.origin:
            reply = replies.with_headers(reply, self.picker.allowed_origins.headers_for(origin))
        self.send(reply + self._describe())

    def _describe(self, *, is_metered: bool = False) -> bytes:
        """Serialize what the proxy needs to log the request, and to time and count its tokens if it is metered."""
        shared = self.picker.directory.shared
        if not shared.describes_requests:
            return b""
        request = self._request
        facts: dict[str, str | int] = {"policy": self._policy, "model": request.model}
        if self._response is not None:
            facts["server"] = self._response.assignment.engine.name
        if self._prefill is not None:
            facts["prefill_server"] = self._prefill.server_name
        if self._has_service and not (self._response and self._response.assignment.status):
            facts["wait_ms"] = wait_ms = round(1000 * (shared.clock.monotonic() - self._waiter.arrived_at))
            if is_metered:
                facts["arrived_ms"] = int(1000 * shared.clock.time()) - wait_ms
        if shared.has_authenticated_tenants:
            facts["tenant"] = request.headers.get(TENANT_HEADER, "").encode("latin-1").decode(errors="replace")
        return replies.describe(facts)

    # Scheduling

    def _route(self, endpoint: str) -> None:
        """Send the proxy a server for the request, or a 503 if there is none.

        Raises:
            GrpcError: the servers are not known yet. The proxy then picks a server itself, or holds the request.
        """
        service = self._service
        assignment = self._assign(endpoint)
        if assignment is None:
            self.discard_body()
            if service.pool.is_asleep:  # since the request arrived
                now = self.picker.directory.shared.clock.monotonic()
                self._send_answer(replies.retry_later(service.hold_queue.cold_start.retry_after(now)))
            else:
                self._send_answer(replies.no_server(are_asleep=service.pool.are_all_servers_asleep))
            return
        is_llm = service.pool.settings.llm
        runs_llm = is_llm and is_inference(self._request, is_llm=True)
        if runs_llm:
            service.poller.on_request()
        tracks_id = service.pool.settings.prefix_aware and self._request.creates_response
        marker = ""
        if self._request.is_streaming:
            marker = marker_for(self._request.path)
            self.picker.awaiting_first_token[assignment.id] = partial(self._on_first_token, assignment)
        self._response = ResponseTracker(
            assignment, self.modes, is_llm=is_llm, tracks_id=tracks_id, awaits_token=bool(marker)
        )
        report: replies.Report = "response-id" if tracks_id else "hang-up" if is_llm else ""
        route = self._route_to(assignment.address, assignment.rank)
        plan = self._prefill.start(assignment, self._waiter, self.phase) if self._prefill else b""
        may_retry = assignment.may_retry and self._fits_other_servers(assignment)
        reply = replies.route(self.phase, route, assignment.id, may_retry=may_retry, report=report, marker=marker)
        self.send(reply + plan + self._describe(is_metered=runs_llm))
        self.return_body()
        if service.pool.models.servers_differ:
            service.spread_adapter(self._request.model)

    def _fits_other_servers(self, assignment: Assignment) -> bool:
        """Return whether a retry is safe from a shorter context, which would turn a 429 or 503 into a final 400."""
        pool = self._service.pool
        if not (pool.models.servers_differ or self._request.has_several_services):
            return True
        shortest = min(each.models.shortest_context_tokens for each in (pool, *pool.neighbours))
        server = pool.server_at(assignment.address)
        is_shortest = server is None or pool.models.context_tokens(server.endpoint, self._request.model) <= shortest
        return is_shortest or estimate_tokens(self._request, self._prompts) <= shortest

    def _assign(self, endpoint: str) -> Assignment | None:
        """Count the request as in flight on a server. Raise `GrpcError` to let the proxy choose one."""
        try:
            return self._service.scheduler.assign(self._request, self._prompts, self._parse_seconds, endpoint)
        except UnknownServers as error:
            if self.picker.directory.shared.routes_by_model:
                return None
            raise GrpcError(UNAVAILABLE, str(error)) from error

    def _route_to(self, address: str, rank: int | None = None) -> replies.Route:
        """Describe the route to a server. The path is changed in the answer to the headers."""
        pool = self.picker.directory.pool_for(self._service, self._request)
        target = self._destination.target if self._destination and self.phase == "request_headers" else ""
        return replies.Route(address, pool, target, rank)

    # The response

    def _on_response_headers(self, message: ProcessingRequest) -> None:
        """Report the response's status and server, and let the response continue."""
        headers = header_map(message.response_headers.headers)
        status = as_integer(headers.get(":status", ""))
        served_by = metadata_string(message.metadata_context, "envoy.lb", SERVED)
        if served_by:
            self.picker.reporting_servers.add(self.connection)
        # If a gateway normally reports the server but does not here, it generated the error itself.
        reports_servers = self.connection in self.picker.reporting_servers
        is_from_server = status < http_status.BAD_REQUEST or served_by or not reports_servers
        if self.has_asked_for_body and status < http_status.BAD_REQUEST:
            self.picker.withholding_bodies.add(self.connection)
        response = self._response
        has_moved = response is not None and served_by not in ("", response.assignment.address)
        if response is not None:
            has_body = not message.response_headers.end_of_stream
            response.on_headers(headers, status if is_from_server else 0, served_by, has_body=has_body)
            if response.awaits_id_report:
                self.picker.awaiting_response_id.add(response.assignment.id)
            self._learn_models(status)
        if response is not None and is_from_server and self._request.origin:
            self._learn_cors(headers)
        destination = self._destination
        if response is not None and destination and destination.answer and status in destination.replaced_statuses:
            self._answer(destination.answer)
            return
        reply = replies.CONTINUE_RESPONSE_HEADERS
        if self.picker.names_server and response is not None and is_from_server:
            reply = replies.name_server(self.picker.directory.shared.upstreams.name_of(response.assignment.address))
        if has_moved:
            reply += self._describe()
        if self._reset is not None and response is not None and response.is_success:
            self.wait_for(self._reset.complete_reset(response.assignment.address), partial(self._end_reset, reply))
        else:
            self.send(reply)

    def _end_reset(self, reply: bytes, failure: lookup.Answer | None) -> None:
        """Let the first server's response to a cache reset continue, unless another server has failed."""
        if failure is None:
            self.send(reply)
        else:
            self._answer(failure)

    def _on_first_token(self, assignment: Assignment) -> None:
        """Measure the server's TTFT, and tell admission control."""
        assignment.on_first_token(may_be_withheld=self._request.may_withhold_output)
        elapsed_seconds = self.picker.directory.shared.clock.monotonic() - self._waiter.arrived_at
        self._service.scheduler.metrics.ttft_seconds.observe(elapsed_seconds)
        if self._prefill is not None:
            self._prefill.on_first_token()
        self._service.hold_queue.on_first_token(self._waiter)

    def _learn_models(self, status: int) -> None:
        """Note what a response's status says about the server's models."""
        request = self._request
        service = self._service
        may_be_unloaded = status == http_status.NOT_FOUND and request.model
        if may_be_unloaded or request.target.endswith("load_lora_adapter"):
            service.discovery.refresh()
        elif status == http_status.OK and self._is_model_unlisted:
            service.pool.models.record_accepted(request.model)
            service.on_change()

    def _learn_cors(self, headers: Mapping[str, str]) -> None:
        """Note whether the server allows the request's origin. Any other response may just lack the headers."""
        request = self._request
        if ALLOW_ORIGIN in headers:
            self.picker.allowed_origins.record(request.origin, headers)
        elif request.method == "OPTIONS" or lookup.asks_for_models(request):
            self.picker.allowed_origins.forget(request.origin)

    def on_stream_closed(self) -> None:
        """Free what the request holds, wherever it is."""
        self.discard_body()
        self.picker.model_search.cancel(self)
        self.picker.uploads.pop(self._upload_id, None)
        self.picker.directory.proxy_buffers.release(self)
        self.picker.wait_deadlines.pop(self.on_wait_expired, None)
        response = self._response
        if response is not None:
            self.picker.awaiting_first_token.pop(response.assignment.id, None)
            self.picker.awaiting_response_id.discard(response.assignment.id)
            if self._prefill is not None:
                self._prefill.close(response.assignment)
            response.on_closed()
        if self._has_service:
            self._service.hold_queue.leave(self._waiter, succeeded=response is not None and response.is_success)
            del self._waiter  # it refers back to this stream, which would otherwise wait for the garbage collector
            self._has_service = False
