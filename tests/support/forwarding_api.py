"""An API server on loopback that lists Services and pods, and forwards their ports to servers of the test."""

import asyncio
import json
import threading
from contextlib import contextmanager
from urllib.parse import urlsplit

from aiohttp import web

from lab.cluster.port_forward import relay_to

CONTEXT = "staging"
TOKEN = "kubeconfig-token"


class ForwardingApi:
    """`denied` has the resources that are forbidden, such as `pods/portforward`, or `all/pods` across namespaces."""

    def __init__(self, kubeconfig):
        self.kubeconfig = str(kubeconfig)
        self.flags = (f"--kubeconfig={kubeconfig}", "--kubernetes-timeout-seconds=60")
        self.objects = {"services": [], "pods": []}
        self.denied = set()
        self.paths = []
        self._local_ports = {}

    def add_pod(self, namespace, name, url, *, labels, port, ready=True, status=(), **container):
        """Add a pod whose `port`, named `http`, leads to the local server at `url`."""
        metadata = {"namespace": namespace, "name": name, "labels": labels}
        metadata["creationTimestamp"] = f"2027-01-01T00:00:{len(self._local_ports):02}Z"
        container = {"image": "image", "ports": [{"name": "http", "containerPort": port}], **container}
        conditions = [{"type": "Ready", "status": str(ready)}]
        status = {"phase": "Running", "conditions": conditions, **dict(status)}
        pod = {"metadata": metadata, "spec": {"containers": [container]}, "status": status}
        self._local_ports[namespace, name, port] = urlsplit(url).port
        self.objects["pods"].append(pod)
        return pod

    def add_service(self, namespace, name, selector, port, **spec):
        metadata = {"namespace": namespace, "name": name, "creationTimestamp": "2027-01-01T00:00:00Z"}
        ports = [{"port": port, "targetPort": "http"}]
        self.objects["services"].append({"metadata": metadata, "spec": {"selector": selector, "ports": ports, **spec}})

    def add_controller(self, name, url, namespace="trimtab", **options):
        return self.add_pod(namespace, name, url, labels={"app.kubernetes.io/name": "trimtab"}, port=8080, **options)

    async def answer(self, request):
        self.paths.append(request.path)
        parts = request.path.removeprefix("/api/v1/").split("/")
        namespace, plural, name, subresource, *_ = [*(parts[1:] if len(parts) > 1 else ["", *parts]), "", ""]
        resource = f"{plural}/{subresource}" if subresource else plural if namespace else f"all/{plural}"
        if resource in self.denied or request.headers.get("Authorization") != f"Bearer {TOKEN}":
            return web.json_response({"kind": "Status", "message": "forbidden"}, status=403)
        if subresource:
            return await relay_to(request, "127.0.0.1", self._local_ports[namespace, name, int(request.query["ports"])])
        wanted = dict(term.split("=") for term in request.query.get("labelSelector", "").split(",") if term)
        items = [
            item
            for item in self.objects[plural]
            if namespace in ("", item["metadata"]["namespace"])
            and name in ("", item["metadata"]["name"])
            and wanted.items() <= item["metadata"].get("labels", {}).items()
        ]
        if name:
            return web.json_response(items[0] if items else {"message": "not found"}, status=200 if items else 404)
        start = int(request.query.get("continue", 0))  # pages of two
        following = {"continue": str(start + 2)} if items[start + 2 :] else {}
        return web.json_response({"items": items[start : start + 2], "metadata": following})


@contextmanager
def serve_forwarding_api(folder):
    """Run the server, and write its kubeconfig into a folder."""
    api = ForwardingApi(folder / "forwarding-kubeconfig")
    with asyncio.Runner() as events:

        async def start():
            started = web.ServerRunner(web.Server(api.answer), shutdown_timeout=0.01)
            await started.setup()
            await web.TCPSite(started, "127.0.0.1", 0).start()
            return started

        server = events.run(start())
        kubeconfig = {
            "current-context": CONTEXT,
            "contexts": [{"name": CONTEXT, "context": {"cluster": "c", "user": "u"}}],
            "clusters": [{"name": "c", "cluster": {"server": f"http://127.0.0.1:{server.addresses[0][1]}"}}],
            "users": [{"name": "u", "user": {"token": TOKEN}}],
        }
        (folder / "forwarding-kubeconfig").write_text(json.dumps(kubeconfig))
        loop = events.get_loop()
        thread = threading.Thread(target=loop.run_forever, daemon=True)
        thread.start()
        try:
            yield api
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            events.run(server.cleanup())
