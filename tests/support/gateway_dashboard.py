"""A gateway's dashboard and metrics on a real port, with the gateway's event loop in virtual time."""

import asyncio
from contextlib import ExitStack, contextmanager

import requests
from prometheus_client.parser import text_string_to_metric_families
from support.eventually import PATIENCE_SECONDS
from support.gateway_pools import Pools, answer, endpoint

from lab.clock import VirtualEventLoop
from trimtab_gateway.metrics.collector import serve_metrics
from trimtab_gateway.request.headers import Request
from trimtab_gateway.request.reasons import WaitedFor
from trimtab_gateway.request.traffic import JOB
from trimtab_gateway.services.outcomes import Facts


class Dashboard(Pools):
    """Services whose event loop runs only while the test waits for a reader, or lets time pass."""

    def __init__(self, clock):
        super().__init__(clock)
        self.loop = VirtualEventLoop(clock, auto_advance=False)
        self.url = ""

    def pass_time(self, seconds):
        async def advance():
            async with asyncio.TaskGroup() as group:
                upkeep = [group.create_task(service.pool.upkeep.run()) for service in self.directory.all_services]
                await self.loop.advance(seconds)
                for task in upkeep:
                    task.cancel()

        self.loop.run_until_complete(advance())

    def play_fleet(self, fleet, seconds, rps, **options):
        """Send traffic to simulated engines, and let the dashboard take its samples."""
        for _ in range(seconds // 5):
            self.pass_time(0)
            fleet.play(5, rps, seed=len(fleet.calls), **options)
        self.pass_time(0)

    def route(self, headers=None, **body):
        return self.count_when_finished(super().route(headers, **body))

    def count_when_finished(self, assignment):
        """Record an assignment's end for its service, as the handler does."""
        outcomes = self.shared.outcomes[assignment.engine.pool.policy]
        started_at = assignment.ticket.started

        def record():
            facts = Facts(arrived_at=started_at, routed_at=started_at, assignment=assignment, status=assignment.status)
            outcomes.record(assignment.request, facts, self.clock.monotonic())

        assignment.on_finished = record
        return assignment

    def end_request(self, service, path, *, status=200, wait_seconds=0.0, tenant="", model=""):
        """Record a request that has waited for a slot, and has then taken half a second on a server."""
        headers = {":method": "POST", ":path": path, "x-trimtab-tenant": tenant}
        request = Request(headers, has_body=True, owner=tenant)
        now = self.shared.clock.monotonic()
        facts = Facts(arrived_at=now - wait_seconds - 0.5, routed_at=now - 0.5, status=status)
        request.reasons.record_wait(WaitedFor.SLOT, facts.arrived_at)
        request.reasons.record_wait(None, facts.routed_at)
        facts.assignment = service.scheduler.assign(request, {})
        answer(facts.assignment, status)
        request.model = model
        service.outcomes.record(request, facts, now)

    def restart(self, service, number):
        """Give a server a new record, as when it has become ready again."""
        del service.pool.members.by_endpoint[endpoint(number)]
        service.pool.update()

    def attempt_job(self, service, status):
        """Run one attempt of a stored job."""
        request = Request({":method": "POST", ":path": "/predict"}, has_body=True)
        request.traffic = JOB
        answer(self.count_when_finished(service.scheduler.assign(request, {})), status)

    def while_running(self, read, *arguments, **options):
        return self.loop.run_until_complete(asyncio.to_thread(read, *arguments, **options))

    def request(self, path, method="GET", **options):
        return self.while_running(requests.request, method, self.url + path, timeout=PATIENCE_SECONDS, **options)

    def services(self):
        return self.request("/trimtab/services").json()["services"]

    def column(self, name):
        """Return one field of the servers of all services."""
        return [server[name] for service in self.services() for server in service["servers"]]

    def series(self, name):
        """Return a per-server metric's values by server."""
        families = text_string_to_metric_families(self.request("/metrics").text)
        samples = [sample for family in families for sample in family.samples]
        return {s.labels["server"]: s.value for s in samples if s.name == f"trimtab_gateway_server_{name}"}


@contextmanager
def running_dashboard(clock):
    dashboard = Dashboard(clock)
    loop = dashboard.loop

    async def start():
        return stack.enter_context(serve_metrics(dashboard.directory, "127.0.0.1", 0)).port

    try:
        with ExitStack() as stack:
            dashboard.url = f"http://127.0.0.1:{loop.run_until_complete(start())}"
            yield dashboard
    finally:
        loop.run_until_complete(loop.shutdown_default_executor())
        loop.close()
