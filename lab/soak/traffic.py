"""Clients that send requests, streams, sessions, tasks, jobs and batches, and record what they get."""

import asyncio
import json
import random
import time
from collections.abc import Coroutine
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Any

import aiohttp

from lab.soak.page_counts import Exchange
from lab.soak.plan import Service
from lab.soak.server import Receipt
from lab.soak.system import System, credentials

MIX = {"request": 6, "stream": 3, "session": 2, "job": 8, "cancelled job": 1, "batch": 0.5}
"""Half of the work can wait, so one of two servers can still serve the rest, and refusals need no excuse."""
BATCH_LINES = 6
WORK_PER_ARRIVAL = 1 + ((BATCH_LINES - 1) * MIX["batch"] - MIX["cancelled job"]) / sum(MIX.values())
LENGTHS = (0.1, 2.5, 0.4)
"""The least, the most and the mode of a request's work, relative to its service's mean."""
TASK_POLL_SECONDS = 0.25
PATIENCE_SECONDS = 30.0
"""The services' SLO, which is about five times the longest request."""
RETRY_SECONDS = 1.0
PADDING = "~" * 40_000
"""Makes a body large enough to be stored as a file."""
PADDED_SHARE = 0.15
NO_RESPONSE = 0
TRANSIENT = (NO_RESPONSE, HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE)


@dataclass
class Call:
    """One request, job or batch line. Its token is unique, and the server echoes it."""

    kind: str
    service: str
    tenant: str
    token: str
    is_poison: bool = False
    is_padded: bool = False
    started_at: float = field(default_factory=time.monotonic)
    ended_at: float | None = None
    location: str = ""
    status: int = NO_RESPONSE
    response: str = ""
    is_leaked: bool = False
    receipt: Receipt = field(default_factory=Receipt)

    @property
    def is_waiting(self) -> bool:
        """Whether the gateway has it, and could send it to any server. A session prefers one."""
        is_accepted = self.kind in ("request", "stream", "task") or (self.kind == "job" and bool(self.location))
        return is_accepted and self.ended_at is None and not self.receipt.servers

    @property
    def is_stored(self) -> bool:
        """Whether it goes through the job storage."""
        return self.kind in ("job", "cancelled job", "batch")

    def end(self, status: int, response: str) -> None:
        """Record the outcome."""
        self.ended_at = time.monotonic()
        self.status = status
        self.response = response.replace(PADDING, "(padding)")


class Traffic:
    """All clients of a run. They repeat job calls as the manual says, and never repeat an ordinary request."""

    def __init__(self, system: System, group: asyncio.TaskGroup) -> None:
        self.calls: list[Call] = []
        self.exchanges: list[Exchange] = []
        self.clients: set[asyncio.Task[None]] = set()
        self._system = system
        self._group = group
        self._rng = random.Random(system.plan.seed)  # noqa: S311 - not a secret

    async def run(self, service: Service, load: float) -> None:
        """Send the mix to a service, with Poisson arrivals at a share of its capacity, until cancelled."""
        rps = load * service.capacity_rps / WORK_PER_ARRIVAL
        plan = self._system.plan
        rng = random.Random(f"{plan.seed}/{service.name}")  # noqa: S311 - not a secret
        while True:
            (kind,) = rng.choices(list(MIX), list(MIX.values()))
            self.send(kind, service, rng.choice(plan.tenants))
            await asyncio.sleep(rng.expovariate(rps))

    def send(self, kind: str, service: Service, tenant: str, **fields: Any) -> Call:
        """Start a client in the background. `fields` override those of the body."""
        if service.runs_tasks and kind in ("request", "stream", "session"):
            kind = "task"
        if service.combines and kind == "stream":
            kind = "request"
        call, body = self._draw_call(kind, service, tenant, fields)
        path = f"/services/{service.name}{service.route}"
        if kind == "batch":
            others = [self._draw_call(kind, service, tenant, fields) for _ in range(BATCH_LINES - 1)]
            self._spawn(self._run_batch(service, [(call, body), *others]))
        elif call.is_stored:
            self._spawn(self._run_job(call, path, body))
        else:
            self._spawn(self._run_request(call, path, body))
        return call

    def _spawn(self, client: Coroutine[None, None, None]) -> None:
        task = self._group.create_task(client)
        self.clients.add(task)
        task.add_done_callback(self.clients.discard)

    def _draw_call(self, kind: str, service: Service, tenant: str, fields: dict[str, Any]) -> tuple[Call, Any]:
        call = Call(kind, service.name, tenant, f"token-{len(self.calls)}", is_poison="poison" in fields)
        call.is_padded = self._rng.random() < PADDED_SHARE
        self.calls.append(call)
        self._system.receipts[call.token] = call.receipt
        seconds = service.work_seconds * self._rng.triangular(*LENGTHS)
        body = {"model": service.name, "token": call.token, "seconds": seconds, "stream": kind == "stream"}
        if service.swaps_models and kind != "batch":  # a line's model selects its service
            body["model"] = self._rng.choice(("sdxl", "sdxl", "flux", "turbo"))
        if service.is_llm:
            body["messages"] = [{"role": "user", "content": f"topic {self._rng.randrange(8)} " * 200}]
        if call.is_padded:
            body["padding"] = PADDING
        if service.combines:  # only rows with equal columns are combined
            return call, {"model": service.name, "instances": [body | {"poison": False} | fields]}
        return call, body | fields

    async def _run_request(self, call: Call, path: str, body: Any) -> None:
        headers = credentials(call.tenant)
        if call.kind == "session":
            headers["X-Session-Id"] = f"{call.tenant}-{self._rng.randrange(4)}"
        patience = self._rng.uniform(0.01, 0.2) if call.kind == "impatient" else PATIENCE_SECONDS
        status, text = await self._exchange(call, "POST", path, headers, patience, json=body)
        if call.kind == "task" and status == HTTPStatus.OK:
            path += f"/{json.loads(text)['render_id']}"
            while status == HTTPStatus.OK and json.loads(text).get("state") != "done":
                await asyncio.sleep(TASK_POLL_SECONDS)
                status, text = await self._exchange(call, "GET", path, headers, PATIENCE_SECONDS)
        call.end(status, text)

    async def _run_job(self, call: Call, path: str, body: Any) -> None:
        key = credentials(call.tenant)
        headers = key | {"Prefer": "respond-async", "Idempotency-Key": call.token}
        status, text = await self._retry("POST", path, headers, json=body)
        if status != HTTPStatus.ACCEPTED:
            call.end(status, text)
            return
        call.location = f"/trimtab/jobs/{json.loads(text)['id']}"
        if call.kind == "cancelled job":
            await self._retry("DELETE", call.location, key)
        while status in (HTTPStatus.ACCEPTED, HTTPStatus.CONFLICT):
            status, text = await self._retry("GET", f"{call.location}/result", key | {"Prefer": "wait=10"})
        call.end(status, text)
        await self._read_as_other_tenant(call, f"{call.location}/result")

    async def _run_batch(self, service: Service, lines: list[tuple[Call, Any]]) -> None:
        first = lines[0][0]
        headers = credentials(first.tenant) | {"Idempotency-Key": first.token}
        rows = [{"custom_id": call.token, "method": "POST", "url": service.route, "body": body} for call, body in lines]
        form = aiohttp.FormData({"purpose": "batch"})
        form.add_field("file", "\n".join(map(json.dumps, rows)).encode(), filename="requests.jsonl")
        status, text = await self._retry("POST", "/v1/files", headers, data=form())
        if status == HTTPStatus.OK:
            order = {"input_file_id": json.loads(text)["id"], "endpoint": service.route, "completion_window": "24h"}
            status, text = await self._retry("POST", "/v1/batches", headers, json=order)
        results = []
        while status == HTTPStatus.OK:
            batch = json.loads(text)
            for call, _ in lines:
                call.location = f"/v1/batches/{batch['id']}"
            if batch["status"] not in ("validating", "in_progress", "finalizing"):
                results = await self._download(first, batch)
                break
            await asyncio.sleep(RETRY_SECONDS)
            status, text = await self._retry("GET", first.location, headers)
        for call, _ in lines:
            own = [row for row in results if row.get("custom_id") == call.token]
            if len(own) == 1 and own[0]["response"]:
                call.end(own[0]["response"]["status_code"], json.dumps(own[0]["response"]["body"]))
            else:
                call.end(NO_RESPONSE, f"results {own} after {status} {text}")

    async def _download(self, call: Call, batch: dict[str, Any]) -> list[Any]:
        rows: list[Any] = []
        for file in filter(None, (batch["output_file_id"], batch["error_file_id"])):
            status, text = await self._retry("GET", f"/v1/files/{file}/content", credentials(call.tenant))
            if status == HTTPStatus.OK:
                rows += map(json.loads, text.splitlines())
            await self._read_as_other_tenant(call, f"/v1/files/{file}/content")
        return rows

    async def _read_as_other_tenant(self, call: Call, path: str) -> None:
        other = next(tenant for tenant in self._system.plan.tenants if tenant != call.tenant)
        _, text = await self._fetch("GET", path, credentials(other))
        call.is_leaked |= call.token in text

    async def _retry(self, method: str, path: str, headers: dict[str, str], **body: Any) -> tuple[int, str]:
        while True:
            status, text = await self._fetch(method, path, headers, **body)
            if status not in TRANSIENT:
                return status, text
            await asyncio.sleep(RETRY_SECONDS)

    async def _exchange(
        self, call: Call, method: str, path: str, headers: dict[str, str], seconds: float, **body: Any
    ) -> tuple[int, str]:
        """Send a request that its service must count, and record it."""
        url = self._rng.choice(self._system.urls)
        started_at = time.monotonic()
        status, text = await self._request(method, url + path, headers, seconds, **body)
        is_certain = status != NO_RESPONSE or call.kind != "impatient"
        self.exchanges.append(Exchange(url, call.service, call.tenant, started_at, status, is_certain))
        return status, text

    async def _fetch(self, method: str, path: str, headers: dict[str, str], **body: Any) -> tuple[int, str]:
        url = self._rng.choice(self._system.urls) + path
        return await self._request(method, url, headers, PATIENCE_SECONDS, **body)

    async def _request(
        self, method: str, url: str, headers: dict[str, str], seconds: float, **body: Any
    ) -> tuple[int, str]:
        timeout = aiohttp.ClientTimeout(total=seconds)
        try:
            async with self._system.http.request(method, url, headers=headers, timeout=timeout, **body) as response:
                return response.status, await response.text()
        except (aiohttp.ClientError, TimeoutError) as error:
            return NO_RESPONSE, f"{type(error).__name__}: {error}"
