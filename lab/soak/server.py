"""A mock model server that echoes each caller's token, and can be made to fail."""

import asyncio
import json
import secrets
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Literal

from aiohttp import web
from prometheus_client import CollectorRegistry, Counter, Histogram, generate_latest

from lab.soak.plan import MODEL_LOAD_SECONDS, Service

BUCKETS = (0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60)
STREAM_EVENTS = 3
POLL_SECONDS = 0.1
FETCH_SECONDS = 3.0
"""Longer than the interval at which any client polls a task."""

type State = Literal["healthy", "failing", "hanging", "loading"]


@dataclass
class Receipt:
    """The servers that have received a call, whether one has done its work, and whether one got it in a list."""

    servers: list[str] = field(default_factory=list)
    is_done: bool = False
    is_combined: bool = False


class Server:
    """One replica. While it is failing or hanging, its health check still passes."""

    def __init__(self, service: Service, host: str, port: int, receipts: dict[str, Receipt]) -> None:
        self.service = service
        self.address = f"{host}:{port}"
        self.state: State = "healthy"
        self.is_listening = False
        self.in_flight = 0
        self.full_at = 0.0
        self.used_at = 0.0
        self._receipts = receipts
        self._tasks: dict[str, asyncio.Task[dict[str, Any]]] = {}
        self._host = host
        self._port = port
        self._slots = asyncio.Semaphore(service.slots)
        self._model: str | None = None
        self._http = web.Server(self._handle, access_log=None, handler_cancellation=True)
        self._listener: asyncio.Server | None = None
        self._registry = CollectorRegistry()  # the series of prometheus-fastapi-instrumentator
        self._requests = Counter("http_requests", "", ["handler", "method", "status"], registry=self._registry)
        by_route = Histogram("http_request_duration_seconds", "", ["handler", "method"], registry=self._registry)
        self._route_latency = by_route.labels(service.route, "POST")
        self._latency = Histogram("http_request_duration_highr_seconds", "", buckets=BUCKETS, registry=self._registry)

    @property
    def is_full(self) -> bool:
        """Whether its slots are in use. An LLM's batch size is the gateway's choice, so any request counts."""
        return self.in_flight >= (1 if self.service.is_llm else self.service.slots)

    @property
    def is_drained(self) -> bool:
        """Whether it has no work, and its clients have had the time to fetch their tasks."""
        return not self.in_flight and time.monotonic() > self.used_at + FETCH_SECONDS

    async def start(self) -> None:
        """Listen, also after a stop."""
        self._listener = await asyncio.get_running_loop().create_server(self._http, self._host, self._port)
        self.is_listening = True

    async def stop(self) -> None:
        """Stop listening, cut the open requests, and lose the tasks."""
        self.is_listening = False
        if self._listener:
            self._listener.close()
        while self._tasks:
            self._tasks.popitem()[1].cancel()
        for connection in self._http.connections:
            if connection.transport:
                connection.transport.close()

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:  # noqa: PLR0911 - one for each route
        if self.state == "loading":
            return web.json_response({"error": "loading the model"}, status=503)
        if request.path == "/health":
            return web.json_response({})
        if request.path == "/metrics" and self.service.has_metrics:
            self._requests.labels(request.path, "GET", "2xx").inc()
            return web.Response(body=generate_latest(self._registry), content_type="text/plain")
        if request.path == "/v1/models" and self.service.is_llm:
            return web.json_response({"object": "list", "data": [{"id": self.service.name, "object": "model"}]})
        if request.path == "/openapi.json" and self.service.runs_tasks:
            return web.json_response({"info": {"title": "Renderer"}})
        if task := self._tasks.get(request.path):
            return web.json_response({"state": "done", **task.result()} if task.done() else {"state": "running"})
        if (request.method, request.path) != ("POST", self.service.route):
            return web.Response(status=404)
        return await self._measure(request)

    @contextmanager
    def _count_work(self) -> Iterator[None]:
        self.in_flight += 1
        try:
            yield
        finally:
            self.used_at = time.monotonic()
            if self.is_full:
                self.full_at = self.used_at
            self.in_flight -= 1

    async def _run_task(self, seconds: float, answer: dict[str, Any]) -> dict[str, Any]:
        with self._count_work():
            async with self._slots:
                await asyncio.sleep(seconds)
        self._receipts[answer["token"]].is_done = True
        return answer

    async def _measure(self, request: web.BaseRequest) -> web.StreamResponse:
        try:
            with self._count_work(), self._latency.time(), self._route_latency.time():
                response = await self._infer(request, await request.json())
        except ConnectionError:  # the caller has left
            return web.Response(status=499)
        self._requests.labels(request.path, "POST", f"{response.status // 100}xx").inc()
        return response

    def _echo(self, request: web.BaseRequest, row: dict[str, Any]) -> dict[str, Any]:
        return {
            "token": row["token"],
            "served": f"{self.service.name}/{request.headers.get('X-Trimtab-Tenant')}",
            "choices": [{"index": 0, "delta": {"content": "word"}}],
            "padding": row.get("padding", ""),
        }

    async def _infer(self, request: web.BaseRequest, body: dict[str, Any]) -> web.StreamResponse:
        rows = body["instances"] if self.service.combines else [body]
        receipts = [self._receipts[row["token"]] for row in rows]
        for receipt in receipts:
            receipt.servers.append(self.address)
            receipt.is_combined |= len(rows) > 1
        while self.state == "hanging":  # noqa: ASYNC110 - faults only assign the state
            await asyncio.sleep(POLL_SECONDS)
        if self.state == "failing" or any(row.get("poison") for row in rows):
            return web.json_response({"error": "CUDA error", "tokens": [row["token"] for row in rows]}, status=500)
        answer = self._echo(request, rows[0])
        if self.service.runs_tasks:
            task_id = secrets.token_hex(12)
            self._tasks[f"{request.path}/{task_id}"] = asyncio.create_task(self._run_task(body["seconds"], answer))
            return web.json_response({"render_id": task_id, **answer})
        async with self._slots:
            for receipt in receipts:
                receipt.is_done = True  # the response shows the rest
            if self.service.combines:
                await asyncio.sleep(max(row["seconds"] for row in rows))
                return web.json_response({"predictions": [self._echo(request, row) for row in rows]})
            if self.service.swaps_models and body["model"] != self._model:
                await asyncio.sleep(MODEL_LOAD_SECONDS)
                self._model = body["model"]
            if not body.get("stream"):
                await asyncio.sleep(body["seconds"])
                return web.json_response(answer)
            response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
            await response.prepare(request)
            for _ in range(STREAM_EVENTS):
                await asyncio.sleep(body["seconds"] / STREAM_EVENTS)
                await response.write(f"data: {json.dumps(answer)}\n\n".encode())
            await response.write(b"data: [DONE]\n\n")
            return response
