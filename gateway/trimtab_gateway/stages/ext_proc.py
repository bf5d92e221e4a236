"""Envoy's external processing (ext_proc), in the Gateway API Inference Extension's Endpoint Picker Protocol.

Each gRPC call carries one HTTP request, and `handle` takes it through all its stages. A stage that ends the request
raises `Answered`. If the client disconnects, the coroutine is closed, and each `with` releases what it holds.
"""

from contextlib import nullcontext

from trimtab_gateway.admission.leases import is_verified
from trimtab_gateway.admission.passage import Passage, check_priority
from trimtab_gateway.combining.response import Share
from trimtab_gateway.envoy.picker import Picker
from trimtab_gateway.envoy.proxy import Proxy
from trimtab_gateway.grpc.call import Call
from trimtab_gateway.request.answer import Answered
from trimtab_gateway.request.headers import JOB_HEADER, LEASE_HEADER, Request
from trimtab_gateway.request.job_check import END_STEP, PAGE_STEP, POLL_STEP
from trimtab_gateway.request.traffic import (
    JOB,
    LEASED,
)
from trimtab_gateway.services.access import check_route
from trimtab_gateway.services.finder import ServiceFinder
from trimtab_gateway.services.fleet_commands import check_command
from trimtab_gateway.services.job_tasks import apply_task_step
from trimtab_gateway.services.jobs import name_service
from trimtab_gateway.services.lookup import Destination
from trimtab_gateway.services.service import Service
from trimtab_gateway.stages.body import Body
from trimtab_gateway.stages.body_transfer import BodyTransfer
from trimtab_gateway.stages.combine import admit_or_combine, send_share
from trimtab_gateway.stages.routing import route

PATH = b"/envoy.service.ext_proc.v3.ExternalProcessor/Process"
_NO_LEASE = nullcontext()


async def handle(picker: Picker, call: Call) -> None:
    """Take one request from its headers to the end of its response."""
    with Proxy(picker, call) as proxy:
        request = await proxy.receive_request()
        job_step = _apply_job_header(picker, request)
        if proxy.may_route_alone and not (request.is_application or job_step):
            return
        proxy.facts.outcomes = picker.directory.unrouted_outcomes if job_step in ("", "run") else None
        try:
            with BodyTransfer(proxy) as transfer:
                body = Body(proxy, transfer)
                destination = await ServiceFinder(picker.directory, picker.model_search, request, body).find()
                service = destination.service
                proxy.facts.outcomes = service.outcomes if proxy.facts.outcomes else None
                check_priority(service.hold_queue, request)
                proxy.facts.policy = service.policy
                if job_step:
                    _apply_job_step(job_step, destination, request, picker.directory.shared.clock.monotonic())
                reset = check_command(picker.directory, destination, request)
                body.reserve_memory(service)
                if transfer.upload is not None and not body.is_read:
                    await transfer.upload.wait(service)
                    _classify_again(service, request)
                follow_up = service.follow_up(request)
                await body.find_holder(destination, follow_up)

                lease = service.leases.use(request) if LEASE_HEADER in request.headers else _NO_LEASE
                with lease as verification:
                    if verification is not None and await is_verified(verification):
                        request.traffic = LEASED
                    with Passage(service.hold_queue, request, transfer) as passage:
                        service.refresh_models_if_old()
                        await passage.wait_for_cold_start()
                        if passage.waiter.had_cold_start:
                            _classify_again(service, request)
                            follow_up = service.follow_up(request)
                        await body.read_prompt(destination, may_be_skipped=passage.is_exempt)
                        await body.find_holder(destination, follow_up)
                        await body.read_checkpoint(destination, passage)
                        await follow_up.join_session()
                        prefill = body.take_prefill_plan(service, passage)
                        await body.wait_for_previous_response()
                        admitted = await admit_or_combine(proxy, service, passage, follow_up, body.prompts)

                        if isinstance(admitted, Share):
                            send_share(proxy, service, admitted)
                        else:
                            engine = await follow_up.bind_on_dispatch(admitted)
                            with route(proxy, destination, body, passage, engine, prefill) as response:
                                transfer.return_to_proxy()
                                await response.track(reset, follow_up)
        except Answered as answered:
            proxy.answer(answered.answer)
        await proxy.pass_on_all()


def _classify_again(service: Service, request: Request) -> None:
    """Check a request's route after a wait, during which its servers may have been recognised."""
    request.classification = None
    check_route(service, request)


def _apply_job_header(picker: Picker, request: Request) -> str:
    """Mark a job as one, and return the step that the jobs process asks for; empty for a client's request."""
    if picker.directory.shared.jobs is None:
        if request.prefers_async:
            picker.warn_once("requests with Prefer: respond-async go straight to a server; add --jobs to queue them")
        return ""
    step, _, argument = request.headers.get(JOB_HEADER, "").partition(" ")
    if step == "run":
        request.traffic = JOB
        request.failed_on = argument
    return step


def _apply_job_step(step: str, destination: Destination, request: Request, now: float) -> None:
    """Tell the jobs process a job's service by raising `Answered`, or note that it polls or ends a task."""
    if step == "find":
        raise Answered(name_service(destination, request))
    if step in (POLL_STEP, END_STEP, PAGE_STEP):
        apply_task_step(destination.service, request, now)
