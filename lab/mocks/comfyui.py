"""A mock of ComfyUI 0.3's HTTP and WebSocket API: `python -m lab.mocks.comfyui PORT [PROMPT_SECONDS]`.

As in ComfyUI, prompts run one at a time after their submission was answered, each server numbers its images from 1,
and the history of an unknown prompt is empty, with status 200. The nodes are `EmptyImage`, `LoadImage` and `SaveImage`.
"""

import asyncio
import itertools
import struct
import sys
import zlib
from collections import Counter
from contextlib import suppress
from pathlib import PurePath
from typing import Any, NamedTuple
from uuid import uuid4

from aiohttp import web

PROMPT_SECONDS = 0.2

type Json = dict[str, Any]


class Prompt(NamedTuple):
    """A submitted workflow, in the order in which the queue and the history list its fields."""

    number: int
    id: str
    nodes: Json
    extra_data: Json
    output_nodes: list[str]


def encode_png(color: int) -> bytes:
    """Return an image of one pixel with this RGB colour."""
    header = struct.pack(">IIBBBBB", 1, 1, 8, 2, 0, 0, 0)
    chunks = (b"IHDR" + header, b"IDAT" + zlib.compress(b"\0" + color.to_bytes(3)), b"IEND")
    framed = ((len(chunk) - 4).to_bytes(4) + chunk + zlib.crc32(chunk).to_bytes(4) for chunk in chunks)
    return b"\x89PNG\r\n\x1a\n" + b"".join(framed)


class ComfyUI:
    """One server, with its files in memory."""

    def __init__(self, prompt_seconds: float = PROMPT_SECONDS) -> None:
        self._prompt_seconds = prompt_seconds
        self._files: dict[str, dict[str, bytes]] = {"input": {}, "output": {}}
        self._saved_by_prefix: Counter[str] = Counter()
        self._numbers = itertools.count()
        self._queue: dict[asyncio.Task[None], Prompt] = {}
        self._gpu = asyncio.Lock()
        self._history: Json = {}
        self._sockets: dict[str, web.WebSocketResponse] = {}

    def build_app(self) -> web.Application:
        """Return the application, which has each route with and without `/api`."""
        app = web.Application()
        for prefix in ("", "/api"):
            app.router.add_get(f"{prefix}/system_stats", self._get_system_stats)
            app.router.add_get(f"{prefix}/prompt", self._get_status)
            app.router.add_get(f"{prefix}/queue", self._get_queue)
            app.router.add_get(f"{prefix}/history", self._get_history)
            app.router.add_get(f"{prefix}/history/{{id}}", self._get_history)
            app.router.add_get(f"{prefix}/view", self._view)
            app.router.add_get(f"{prefix}/ws", self._connect)
            app.router.add_post(f"{prefix}/prompt", self._submit)
            app.router.add_post(f"{prefix}/upload/image", self._upload)
        return app

    async def _get_system_stats(self, _: web.Request) -> web.Response:
        system = {"os": "posix", "comfyui_version": "0.3.64"}
        return web.json_response({"system": system, "devices": [{"name": "cpu", "type": "cpu", "index": None}]})

    async def _get_status(self, _: web.Request) -> web.Response:
        return web.json_response(self._status())

    async def _get_queue(self, _: web.Request) -> web.Response:
        prompts = list(self._queue.values())
        return web.json_response({"queue_running": prompts[:1], "queue_pending": prompts[1:]})

    async def _get_history(self, request: web.Request) -> web.Response:
        wanted = request.match_info.get("id")
        return web.json_response({key: entry for key, entry in self._history.items() if wanted in (None, key)})

    async def _view(self, request: web.Request) -> web.Response:
        name = request.query.get("filename", "")
        image = self._files.get(request.query.get("type", "output"), {}).get(name)
        if image is None:
            return web.Response(status=404)
        return web.Response(body=image, content_type="image/png", headers={"Content-Disposition": f'filename="{name}"'})

    async def _upload(self, request: web.Request) -> web.Response:
        form = await request.post()
        field = form.get("image")
        if not isinstance(field, web.FileField):
            return web.Response(status=400)
        image = field.file.read()
        inputs = self._files["input"]
        path = PurePath(field.filename)
        names = itertools.chain([path.name], (f"{path.stem} ({n}){path.suffix}" for n in itertools.count(1)))
        may_overwrite = form.get("overwrite") in ("true", "1")
        name = next(name for name in names if may_overwrite or inputs.get(name, image) == image)
        inputs[name] = image
        return web.json_response({"name": name, "subfolder": "", "type": "input"})

    async def _connect(self, request: web.Request) -> web.WebSocketResponse:
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        client_id = request.query.get("clientId") or uuid4().hex
        self._sockets[client_id] = socket
        try:
            await self._send(client_id, "status", status=self._status(), sid=client_id)
            async for _ in socket:
                pass
        finally:
            self._sockets.pop(client_id, None)
        return socket

    async def _submit(self, request: web.Request) -> web.Response:
        body = await request.json()
        if "prompt" not in body:
            return _refuse("no_prompt")
        nodes = body["prompt"]
        uploads = {node["inputs"]["image"] for node in nodes.values() if node["class_type"] == "LoadImage"}
        if not uploads <= self._files["input"].keys():
            return _refuse("prompt_outputs_failed_validation")
        output_nodes = [key for key, node in nodes.items() if node["class_type"] == "SaveImage"]
        extra_data = {"client_id": body["client_id"]} if "client_id" in body else {}
        prompt = Prompt(next(self._numbers), body.get("prompt_id", str(uuid4())), nodes, extra_data, output_nodes)
        self._queue[asyncio.create_task(self._run(prompt))] = prompt
        await self._broadcast_status()
        return web.json_response({"prompt_id": prompt.id, "number": prompt.number, "node_errors": {}})

    async def _run(self, prompt: Prompt) -> None:
        client_id = prompt.extra_data.get("client_id", "")
        async with self._gpu:
            await self._send(client_id, "execution_start", prompt_id=prompt.id)
            await asyncio.sleep(self._prompt_seconds)
            outputs = {node: self._save_image(prompt.nodes, node) for node in prompt.output_nodes}
            for node, output in outputs.items():
                await self._send(client_id, "executed", node=node, output=output, prompt_id=prompt.id)
            await self._send(client_id, "execution_success", prompt_id=prompt.id)
            status = {"status_str": "success", "completed": True, "messages": []}
            self._history[prompt.id] = {"prompt": prompt, "outputs": outputs, "status": status}
            del self._queue[next(iter(self._queue))]
            await self._broadcast_status()
            await self._send(client_id, "executing", node=None, prompt_id=prompt.id)

    def _save_image(self, nodes: Json, node: str) -> Json:
        inputs = nodes[node]["inputs"]
        source = nodes[inputs["images"][0]]["inputs"]
        image = self._files["input"][source["image"]] if "image" in source else encode_png(source["color"])
        prefix = inputs["filename_prefix"]
        self._saved_by_prefix[prefix] += 1
        name = f"{prefix}_{self._saved_by_prefix[prefix]:05}_.png"
        self._files["output"][name] = image
        return {"images": [{"filename": name, "subfolder": "", "type": "output"}]}

    def _status(self) -> Json:
        return {"exec_info": {"queue_remaining": len(self._queue)}}

    async def _broadcast_status(self) -> None:
        for client_id in list(self._sockets):
            await self._send(client_id, "status", status=self._status())

    async def _send(self, client_id: str, event: str, **data: object) -> None:
        if client_id in self._sockets:
            with suppress(ConnectionError):  # the client has left
                await self._sockets[client_id].send_json({"type": event, "data": data})


def _refuse(error_type: str) -> web.Response:
    return web.json_response({"error": {"type": error_type}, "node_errors": {}}, status=400)


if __name__ == "__main__":
    web.run_app(ComfyUI(*map(float, sys.argv[2:])).build_app(), host="127.0.0.1", port=int(sys.argv[1]))
