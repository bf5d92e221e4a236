"""A hold queue whose rounds, readings and responses the test supplies one by one."""

from support.gateway_pools import MODEL, Pools

from lab.clock import VirtualClock
from trimtab.contract import Admission
from trimtab_gateway.admission.tenants import Tenant
from trimtab_gateway.admission.waiter import Need, Waiter
from trimtab_gateway.engines.reading import EngineReading, Reading
from trimtab_gateway.request.headers import Request
from trimtab_gateway.request.traffic import INTERACTIVE, LOW_PRIORITY

SLO = Admission(first_token_seconds=2.0, inter_token_seconds=0.1)


def completion(*, tenant="", priority="", is_retry=False, path="/v1/completions", **fields):
    headers = {":method": "POST", ":path": path, "x-stainless-retry-count": str(int(is_retry))}
    headers |= {"x-trimtab-tenant": tenant, "x-trimtab-priority": priority}
    return Request(headers, has_body=True, model=MODEL, **fields)


def waiter(tenant=None, *, arrived_at=0.0, body_bytes=0, is_retry=False, is_low_priority=False, stream=False, **fields):
    """Return a generation request that waits for room, without any queue."""
    return Waiter(
        held=None,
        request=completion(is_retry=is_retry, body_bytes=body_bytes, is_streaming=stream),
        arrived_at=arrived_at,
        tenant=tenant or Tenant(""),
        priority=-1 if is_low_priority else 0,
        is_counted=True,
        traffic=LOW_PRIORITY if is_low_priority else INTERACTIVE,
        **{"has_slo": not is_low_priority, "need": Need.ROOM, "uncached_bytes": body_bytes, **fields},
    )


class Client:
    """One request. Its outcome is "waits", "sent", or the reason for its refusal."""

    def __init__(self, service, request, text):
        self._service = service
        self.prompt = service.scheduler.read_prompt(request, {"prompt": text}) if text else None
        self.outcome = "waits"
        self.assignment = self.retry_after = None
        self.waiter = service.hold_queue.arrive(self, request)

    def seek_admission(self):
        queue = self._service.hold_queue
        queue.admit(self.waiter, queue.need_of(self.waiter, sees_first_token=True), self.prompt)
        return self

    on_cold_start_over = seek_admission

    def on_admitted(self, endpoint):
        self.outcome = "sent"
        prompts = {self._service.pool: self.prompt} if self.prompt else {}
        self.assignment = self._service.scheduler.assign(self.waiter.request, prompts, endpoint=endpoint)
        if self.assignment is not None:
            self._service.hold_queue.ledger.record_route(self.waiter, self.assignment.engine.endpoint)

    def on_refused(self, reason, retry_after_seconds):
        self.outcome = str(reason)
        self.retry_after = retry_after_seconds
        self.end(succeeded=False)

    def end(self, *, succeeded=True):
        if self.assignment is not None:
            self.assignment.on_response(200 if succeeded else 400, "", 1)
            self.assignment.finish()
        self._service.hold_queue.leave(self.waiter, succeeded=succeeded)


class Desk:
    """One service at one gateway without Redis. By default, it is an LLM with an SLO."""

    def __init__(self, servers=1, *, wait_requests=1000, wait_seconds=600.0, **ranking):
        self.clock = VirtualClock()
        self.pools = Pools(self.clock, wait_requests=wait_requests, wait_seconds=wait_seconds)
        self.ranking = {"llm": True, "prefix_aware": True, "admission": SLO, **ranking}
        self.service = self.pools.add("llm", range(1, servers + 1), **self.ranking)
        self.queue = self.service.hold_queue
        self.engines = self.service.pool.engines

    @property
    def now(self):
        return self.clock.monotonic()

    def report(self, *engines, **gauges):
        """Give these engines, or all, a reading."""
        for engine in engines or self.engines:
            engine.server.record_reading(Reading([EngineReading(**gauges)]), self.now)

    def arrive(self, text="", **fields):
        return Client(self.service, completion(**fields), text)

    def send(self, text="", **fields):
        return self.arrive(text, **fields).seek_admission()

    def run_round(self, after_seconds=0.0):
        self.clock.advance(after_seconds)
        claims = self.queue.start_round()
        self.queue.settle(claims, self.queue.grant_locally(claims), self.now)
        return claims
