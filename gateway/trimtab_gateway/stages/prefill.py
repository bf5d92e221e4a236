"""Tells the proxy how to split a request: as metadata for `prefill.lua`, or as the header of llm-d's sidecar."""

import asyncio
from collections.abc import Mapping
from http import HTTPStatus
from typing import Any

from trimtab_gateway.admission.waiter import Waiter
from trimtab_gateway.envoy import replies
from trimtab_gateway.envoy.picker import Picker
from trimtab_gateway.envoy.protos import ProcessingResponse
from trimtab_gateway.grpc.stream import GrpcStream
from trimtab_gateway.prefill.eligibility import TRANSFER_FIELD, can_split, hides_transfer
from trimtab_gateway.prefill.link import Outcome, PrefillLink
from trimtab_gateway.prefill.split import Split
from trimtab_gateway.request.answer import Answer, error
from trimtab_gateway.request.headers import Request, as_integer
from trimtab_gateway.scheduling.assignment import Assignment, failure_of
from trimtab_gateway.services.request_counts import SUCCEEDED
from trimtab_gateway.services.service import Service

PATH = b"/trimtab.gateway.Requests/Prefilled"
PLAN = "trimtab.prefill"
SIDECAR_HEADER = "x-prefiller-host-port"


class PrefillPlan:
    """The proxy's side of one request to a decode service.

    Args:
        document: the request's parsed body, if there is one.
        is_foreign_proxy: whether it comes from an Inference Extension gateway, and not from the bundled Envoy.

    Attributes:
        split: None if the request cannot be split.
        refusal: the answer to a request with transfer parameters that the proxy cannot remove.
    """

    def __init__(
        self,
        picker: Picker,
        service: Service,
        link: PrefillLink,
        request: Request,
        document: Mapping[str, Any] | None,
        *,
        is_foreign_proxy: bool,
    ) -> None:
        self._picker = picker
        self._clock = picker.directory.shared.clock
        self._service = service
        self._link = link
        self._request = request
        settings = service.pool.settings
        has_script = picker.has_prefill_script and not is_foreign_proxy
        self._uses_sidecar = settings.prefill_sidecar or is_foreign_proxy
        self.split: Split | None = None
        self.refusal: Answer | None = None
        if document is None:
            return
        splits_all = self._uses_sidecar and settings.prefill_min_bytes == 0  # SGLang's decode servers cannot prefill
        if hides_transfer(document) or (document.get(TRANSFER_FIELD) is not None and not has_script):
            message = f"{TRANSFER_FIELD} is set by the gateway; leave it out."
            self.refusal = error(HTTPStatus.BAD_REQUEST, message, "reserved_parameter", TRANSFER_FIELD)
        elif not (has_script or self._uses_sidecar):
            picker.warn_about_proxy("Envoy does not read --envoy-dir, so it cannot call the prefill servers")
        elif request.calls_generation_api and (splits_all or can_split(request, document)):
            self.split = Split(link, request, link.scheduler.read_prompt(request, document), settings.prefill_min_bytes)

    @property
    def server_name(self) -> str:
        """The prefill engine; empty if the request is not split."""
        return self.split.assignment.engine.name if self.split and self.split.assignment else ""

    def start(self, decode: Assignment, waiter: Waiter, phase: replies.Phase) -> bytes:
        """Choose any prefill server, and serialize the plan. Appended to the route, it merges into that."""
        now = self._clock.monotonic()
        split = self.split
        self._link.outcomes[Outcome.UNSUPPORTED] += split is None and self._request.calls_generation_api
        prefill = split and split.start(decode, waiter, now)
        response = ProcessingResponse()
        mutation = getattr(response, phase).response.header_mutation
        mutation.remove_headers.append(SIDECAR_HEADER)
        plan = {"policy": self._link.pool.policy}
        if split and prefill and self._uses_sidecar:
            self._link.outcomes[Outcome.SIDECAR] += 1
            header = mutation.set_headers.add().header
            header.key = SIDECAR_HEADER
            header.raw_value = (*prefill.engine.server.upstream.real_addresses, prefill.address)[0].encode()
            if not self._request.is_streaming or self._request.may_withhold_output:  # nothing shows the prefill's end
                asyncio.get_running_loop().call_later(split.expected_seconds(now), split.finish)
        elif split and prefill:
            self._picker.awaiting_prefill[prefill.id] = self._on_report
            plan |= {
                "id": prefill.id,
                "server": prefill.address,
                "rank": "" if prefill.rank is None else str(prefill.rank),
                "limit_field": "max_output_tokens" if self._request.creates_response else "max_tokens",
                "timeout_ms": str(round(1000 * split.timeout_seconds(now))),
            }
        replies.add_metadata(response, PLAN, plan)
        return response.SerializeToString()

    def _on_report(self, status: int) -> None:
        """Record the end of a prefill that Envoy has run, which makes room for the next."""
        self._link.outcomes[Outcome.REMOTE if status == HTTPStatus.OK else Outcome.FAILED] += 1
        if self.split:
            self.split.on_prefilled(status, self._clock.monotonic())
        self._service.hold_queue.on_change(False)

    def on_first_token(self) -> None:
        """Note that the decode server has read the blocks."""
        if self.split:
            self.split.on_prefilled(HTTPStatus.OK, self._clock.monotonic())
            self.split.finish()

    def close(self, decode: Assignment) -> None:
        """Free what the request holds. A decode server that it never reached has neither its prompt nor the blame."""
        if self.split and self.split.assignment:
            if self._picker.awaiting_prefill.pop(self.split.assignment.id, None) and not decode.status:
                decode.engine.pool.state.release_invalid(decode.ticket)
            self.split.finish()
            self._count(self.split.assignment)

    def _count(self, prefill: Assignment) -> None:
        """Count the prefill as a request of the prefill service, which has no clients of its own."""
        if outcomes := self._picker.directory.shared.outcomes.get(self._link.pool.policy):
            result = failure_of(prefill.status) if prefill.status >= HTTPStatus.BAD_REQUEST else SUCCEEDED
            counts = outcomes.counts_for(self._request, self._clock.monotonic())
            counts.count(result, prefill, is_job=not self._request.traffic.has_caller)


class PrefilledStream(GrpcStream):
    """The unary call in which `prefill.lua` reports `ID STATUS`, as text."""

    def __init__(self, picker: Picker) -> None:
        super().__init__()
        self._picker = picker

    def on_message(self, message: bytes) -> None:
        """Pass the status to the request's plan."""
        request_id, _, status = message.decode("latin-1").partition(" ")
        if on_report := self._picker.awaiting_prefill.pop(request_id, None):
            on_report(as_integer(status))
        self.send(b"")
