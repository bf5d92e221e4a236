"""A mock model server that echoes each caller's token, and can be made to fail."""

from __future__ import annotations

import asyncio
import json
import time
from typing import Any, Literal

from aiohttp import web
from prometheus_client import CollectorRegistry, Counter, Histogram, generate_latest

from lab.soak.plan import Service

MODEL_LOAD_SECONDS = 0.4
"""Several times a request's work, so that the gateway can measure it, without overloading the service."""
BUCKETS = (0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60)
STREAM_EVENTS = 3
POLL_SECONDS = 0.1

State = Literal["healthy", "failing", "hanging", "loading"]


class Server:
    """One replica. While it is failing or hanging, its health check still passes."""

    def __init__(self, service: Service, host: str, port: int) -> None:
        self.service = service
        self.address = f"{host}:{port}"
        self.state: State = "healthy"
        self.is_listening = False
        self.in_flight = 0
        self.received: set[str] = set()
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

    async def start(self) -> None:
        """Listen, also after a stop."""
        self._listener = await asyncio.get_running_loop().create_server(self._http, self._host, self._port)
        self.is_listening = True

    async def stop(self, grace_seconds: float = 0.0) -> None:
        """Stop listening, and cut the requests that outlast the grace period."""
        self.is_listening = False
        if self._listener:
            self._listener.close()
        deadline = time.monotonic() + grace_seconds
        while self.in_flight and time.monotonic() < deadline:  # noqa: ASYNC110 - lets the last response leave
            await asyncio.sleep(POLL_SECONDS)
        for connection in self._http.connections:
            if connection.transport:
                connection.transport.close()

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        if self.state == "loading":
            return web.json_response({"error": "loading the model"}, status=503)
        if request.path == "/health":
            return web.json_response({})
        if request.path == "/metrics" and self.service.has_metrics:
            self._requests.labels(request.path, "GET", "2xx").inc()
            return web.Response(body=generate_latest(self._registry), content_type="text/plain")
        if request.path == "/v1/models" and self.service.is_llm:
            return web.json_response({"object": "list", "data": [{"id": self.service.name, "object": "model"}]})
        if (request.method, request.path) != ("POST", self.service.route):
            return web.Response(status=404)
        return await self._measure(request)

    async def _measure(self, request: web.BaseRequest) -> web.StreamResponse:
        self.in_flight += 1
        try:
            with self._latency.time(), self._route_latency.time():
                response = await self._infer(request, await request.json())
        except ConnectionError:  # the caller has left
            return web.Response(status=499)
        finally:
            self.in_flight -= 1
        self._requests.labels(request.path, "POST", f"{response.status // 100}xx").inc()
        return response

    async def _infer(self, request: web.BaseRequest, body: dict[str, Any]) -> web.StreamResponse:
        self.received.add(body["token"])
        while self.state == "hanging":  # noqa: ASYNC110 - faults only assign the state
            await asyncio.sleep(POLL_SECONDS)
        if self.state == "failing" or body.get("poison"):
            return web.json_response({"error": "CUDA error", "token": body["token"]}, status=500)
        answer = {
            "token": body["token"],
            "served": f"{self.service.name}/{request.headers.get('X-Trimtab-Tenant')}",
            "choices": [{"index": 0, "delta": {"content": "word"}}],
            "padding": body.get("padding", ""),
        }
        async with self._slots:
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
