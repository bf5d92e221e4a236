"""The stand-in kubelet's port-forward, to which a real API server relays WebSockets.

It speaks no SPDY, so `kubectl port-forward` and `kubectl exec` do not work.
"""

import asyncio
import ssl
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial

from aiohttp import WSMsgType, web

from lab.cluster.api import KubeApi
from lab.cluster.control_plane import Cluster
from lab.cluster.kubelet import NODE
from lab.ports import free_port

DATA_CHANNEL = b"\x00"
ERROR_CHANNEL = b"\x01"
CHUNK_BYTES = 32_768
"""The size of the kubelet's own frames."""


@contextmanager
def serve_port_forwards(cluster: Cluster) -> Iterator[None]:
    """Let the API server forward to whatever listens on a pod's address."""
    application = web.Application()
    application.router.add_route("*", "/portForward/{namespace}/{pod}", partial(_forward, cluster.api()))
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(cluster.private_folder / "pki/server.crt", cluster.private_folder / "pki/server.key")
    port = free_port()
    runner = web.AppRunner(application, shutdown_timeout=0.1)
    with asyncio.Runner() as events:
        events.run(runner.setup())
        events.run(web.TCPSite(runner, "127.0.0.1", port, ssl_context=tls).start())
        loop = events.get_loop()
        thread = threading.Thread(target=loop.run_forever, name="port-forward", daemon=True)
        thread.start()
        try:
            status = {"daemonEndpoints": {"kubeletEndpoint": {"Port": port}}}
            cluster.api().merge(f"/api/v1/nodes/{NODE}/status", {"status": status})
            yield
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            events.run(runner.cleanup())


async def _forward(api: KubeApi, request: web.Request) -> web.WebSocketResponse:
    """Relay one connection to a pod's port."""
    pod = await asyncio.to_thread(api.get, "/api/v1/namespaces/{namespace}/pods/{pod}".format_map(request.match_info))
    return await relay_to(request, pod["status"]["podIP"], int(request.query["port"]))


async def relay_to(request: web.BaseRequest, host: str, port: int) -> web.WebSocketResponse:
    """Answer a request for a port-forward with a WebSocket that leads to an address."""
    stream = web.WebSocketResponse(protocols=["v4.channel.k8s.io"], max_msg_size=0)
    await stream.prepare(request)
    for channel in (DATA_CHANNEL, ERROR_CHANNEL):
        await stream.send_bytes(channel + port.to_bytes(2, "little"))
    try:
        reader, writer = await asyncio.open_connection(host, port)
    except OSError as error:
        await stream.send_bytes(ERROR_CHANNEL + f"error forwarding port {port}: {error}".encode())
        return stream
    download = asyncio.create_task(_send_to_client(reader, stream))
    with closing(writer):
        async for message in stream:
            if message.type == WSMsgType.BINARY:
                writer.write(message.data.removeprefix(DATA_CHANNEL))
    await download
    return stream


async def _send_to_client(reader: asyncio.StreamReader, stream: web.WebSocketResponse) -> None:
    with suppress(OSError):
        while data := await reader.read(CHUNK_BYTES):
            await stream.send_bytes(DATA_CHANNEL + data)
    await stream.close()
