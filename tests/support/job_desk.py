"""The jobs' HTTP interface on a real Redis, without Envoy or a forwarder. The test plays both."""

import asyncio
import json
from contextlib import asynccontextmanager
from types import SimpleNamespace

from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer

from trimtab.queue import Request
from trimtab.queue.protocol import completion, failed_result, parse_jobs, script
from trimtab_common.settings import Settings, Url
from trimtab_gateway.jobs.api.single import JobApi
from trimtab_gateway.jobs.errors import translate_errors
from trimtab_gateway.jobs.formats import StoredResponse
from trimtab_gateway.jobs.options import JobOptions
from trimtab_gateway.jobs.storage.store import Storage
from trimtab_gateway.jobs.webhooks.delivery import Webhooks
from trimtab_gateway.request.operators import Operators

POLICIES = ("serve/a", "serve/b")
RED = {"x-trimtab-tenant": "red", "x-trimtab-access": "application"}
BLUE = {"x-trimtab-tenant": "blue", "x-trimtab-access": "application,high-priority,metrics"}
ADMIN = {"x-trimtab-tenant": "ops", "x-trimtab-admin": "true"}


class JobDesk:
    def __init__(self, options, storage, client):
        self.options = options
        self.storage = storage
        self.client = client
        self.index = storage.index(POLICIES[0])
        self.queue = self.index.queue

    async def call(self, line, caller=ADMIN, **options):
        method, _, path = line.partition(" ")
        async with self.client.request(method, f"/trimtab/jobs{path}", headers=caller, **options) as response:
            return response.status, await response.json(content_type=None)

    async def submit(self, caller=RED, model="a", key=None):
        """Return the job's id, or the error's code."""
        headers = caller | ({"Idempotency-Key": key} if key else {})
        async with self.client.post("/predict", json={"model": model}, headers=headers) as response:
            document = await response.json()
        return document.get("id") or document["error"]["code"]

    async def add_lines(self, count, batch="batch_1", owner="red"):
        ids = [f"{batch}.{number}" for number in range(count)]
        for start in range(0, count, 500):
            await self.index.enqueue([Request(b"{}", each) for each in ids[start : start + 500]], owner)
        return ids

    async def step(self, count=0, settlements=(), model="a"):
        """Settle and take jobs, without the threads that would renew their leases."""
        protocol = self.storage.jobs(f"serve/{model}").protocol
        run = self.storage.redis.register_script(script("next").text)
        return parse_jobs(await run(protocol.all_keys, protocol.next(count, settlements)))

    async def end(self, status=200, count=1, model="a", headers=None, reason="CUDA error"):
        """Run the next jobs. Without a reason, a failure is stored as a result."""
        result = StoredResponse(status, headers or {}, b"{}").pack()
        jobs = await self.step(count, model=model)
        has_failed = status != 200 and reason
        endings = [failed_result(job, reason, result) if has_failed else completion(job, result) for job in jobs]
        await self.step(0, endings, model)

    async def record_endings(self):
        for policy in POLICIES:
            if ids := await self.storage.find_ended(policy, 10_000):
                await self.storage.index(policy).refresh(ids)
                await self.storage.acknowledge(policy, ids)

    async def states(self, query="", caller=ADMIN):
        """Return the state of each listed job by its id, from all pages."""
        states = {}
        cursor = ""
        while cursor is not None:
            _, page = await self.call(f"GET ?{query}&after={cursor}", caller)
            assert not states.keys() & {job["id"] for job in page["data"]}
            states |= {job["id"]: job["status"] for job in page["data"]}
            cursor = page["next_cursor"]
        return states


@asynccontextmanager
async def open_desk(redis_url, **changes):
    async def find_queue(request):
        return f"serve/{json.loads(request.body)['model']}"

    defaults = {"home": "serve/jobs", "is_standalone": True, "has_api_keys": True, "operators": Operators.LOCAL}
    defaults["allows_volatile_redis"] = True
    options = JobOptions(settings=Settings(redis_url=Url(redis_url)), **defaults | changes)
    storage = Storage(options)
    await storage.redis.sadd(storage.key("queues"), *POLICIES)
    gateway = SimpleNamespace(queues=dict.fromkeys(POLICIES), find_queue=find_queue)
    app = web.Application(middlewares=[translate_errors])
    app.add_routes(JobApi(options, storage, gateway, Webhooks(options, storage), asyncio.Event()).routes())
    try:
        async with TestClient(TestServer(app)) as client:
            yield JobDesk(options, storage, client)
    finally:
        for policy in (*POLICIES, options.home):
            await storage.jobs(policy).close()
            await storage.client(policy).aclose()
