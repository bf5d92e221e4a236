"""The stand-in kubelet's view of all pods: from a watch, or from a list where the server has no watch."""

import contextlib
import threading
from typing import Any

import requests

from lab.cluster.api import ApiError, KubeApi

type Pod = dict[str, Any]
PODS = "/api/v1/pods"
RETRY_SECONDS = 0.1


class ListedPods:
    """Lists the pods at each read.

    Attributes:
        changed: is set when a pod is known to have changed.
    """

    def __init__(self, api: KubeApi) -> None:
        self.changed = threading.Event()
        self._api = api

    def start(self) -> None:
        """Begin to follow the pods."""

    def read(self) -> list[Pod]:
        """Return all pods."""
        return list(self._api.get(PODS, resourceVersion="0")["items"])

    def stop(self) -> None:
        """End the feed, and close its connections."""
        self._api.close()


class WatchedPods(ListedPods):
    """Keeps the pods current through a watch, so that a read costs the API server nothing."""

    def __init__(self, api: KubeApi) -> None:
        super().__init__(api)
        self._pods: dict[str, Pod] = {}
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="kubelet-watch", daemon=True)

    def start(self) -> None:
        """Begin to watch, as soon as the API server responds."""
        self._thread.start()

    def read(self) -> list[Pod]:
        """Return all pods as of the last event."""
        return list(self._pods.copy().values())

    def stop(self) -> None:
        """End the watch, and close its connections."""
        self._stopped.set()
        while self._thread.is_alive():
            self._api.interrupt_watch()
            self._thread.join(RETRY_SECONDS)
        super().stop()

    def _run(self) -> None:
        while not self._stopped.is_set():
            # A quiet watch times out. The server may also be starting, stopping or broken on purpose.
            with contextlib.suppress(ApiError, requests.RequestException):
                self._follow()
            self._stopped.wait(RETRY_SECONDS)

    def _follow(self) -> None:
        listing = self._api.get(PODS, resourceVersion="0")
        self._pods = {pod["metadata"]["uid"]: pod for pod in listing["items"]}
        self.changed.set()
        for event in self._api.watch(PODS, since=listing["metadata"]["resourceVersion"]):
            if event["type"] == "ERROR":
                return
            pod = event["object"]
            if event["type"] == "DELETED":
                self._pods.pop(pod["metadata"]["uid"], None)
            else:
                self._pods[pod["metadata"]["uid"]] = pod
            self.changed.set()
