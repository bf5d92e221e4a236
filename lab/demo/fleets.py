"""Two identical fleets of simulated servers that follow one Deployment: each pod is a server in both."""

import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lab.cluster.kubelet import Hooks
from lab.demo import scenario
from lab.demo.results import CacheUse
from lab.gateway import write_servers
from lab.mocks.fleet import Fleet, Server, free_network
from lab.mocks.llm.server import LlmSpec
from lab.ports import free_port
from lab.process import LabError
from lab.prometheus import PrometheusServer, Target


@dataclass(frozen=True, slots=True)
class ServerState:
    """What one server reports about itself. `queued` requests are part of those in flight."""

    name: str
    failing: bool
    in_flight: int
    queued: int
    cache_use: CacheUse


class TwinFleets:
    """One fleet for each load balancer. Prometheus scrapes Trimtab's.

    Attributes:
        port: the port of every server.
        baseline_endpoints: the file that lists the ready servers for the baseline.
        pod_startup_seconds: how long a pod that starts from now on takes to become ready.
    """

    def __init__(self, folder: Path, prometheus: PrometheusServer) -> None:
        self._prometheus = prometheus
        self.port = scenario.PORT
        try:
            network = free_network(self.port)
        except LabError:  # another program listens on this port on all addresses
            self.port = free_port()
            network = free_network(self.port)
        self._fleets = {
            side: Fleet(folder / f"{side}-servers", f"{network}.{number}", self.port, [LlmSpec()])
            for number, side in enumerate(scenario.SIDES)
        }
        self.baseline_endpoints = folder / "baseline-endpoints.json"
        self.pod_startup_seconds = 0.0
        self._starting_until: dict[str, float] = {}
        self._ready: set[str] = set()

    def hooks(self) -> Hooks:
        """Return the callbacks through which a kubelet runs the servers."""
        return Hooks(on_start=self._on_pod_start, on_stop=self._on_pod_stop, is_ready=self._probe_readiness)

    def ready_servers(self, side: str) -> list[Server[LlmSpec]]:
        """Return one load balancer's ready servers."""
        return [server for server in self._fleets[side].servers() if server.name in self._ready]

    def read_states(self, side: str) -> list[ServerState]:
        """Ask one load balancer's ready servers for their state."""
        states = []
        for server in self.ready_servers(side):
            state = server.control()
            cache_use = CacheUse(state["prompt_tokens"], state["cached_tokens"])
            states.append(ServerState(server.name, state["failing"], state["in_flight"], state["queued"], cache_use))
        return states

    def set_failing(self, failing: bool) -> None:
        """Make the same server of both fleets fail, or recover."""
        for fleet in self._fleets.values():
            fleet.servers()[scenario.FAILING_INDEX].control(failing=failing)

    def close(self) -> None:
        """Kill all servers."""
        for fleet in self._fleets.values():
            fleet.close()

    def _on_pod_start(self, pod: dict[str, Any]) -> str:
        name = pod["metadata"]["name"]
        self._starting_until[name] = time.monotonic() + self.pod_startup_seconds
        self._fleets[scenario.ENVOY].start(name)
        server = self._fleets[scenario.TRIMTAB].start(name)
        self._publish_endpoints()
        return server.host

    def _on_pod_stop(self, pod: dict[str, Any]) -> None:
        name = pod["metadata"]["name"]
        self._ready.discard(name)
        for fleet in self._fleets.values():
            fleet.stop(name)
        self._publish_endpoints()

    def _probe_readiness(self, pod: dict[str, Any]) -> bool:
        """Return whether a pod is ready. The baseline gets its server at that moment, before Kubernetes knows."""
        name = pod["metadata"]["name"]
        if name not in self._ready and time.monotonic() >= self._starting_until[name]:
            self._ready.add(name)
            self._publish_endpoints()
        return name in self._ready

    def _publish_endpoints(self) -> None:
        write_servers(self.baseline_endpoints, [server.endpoint for server in self.ready_servers(scenario.ENVOY)])
        labels = {"namespace": scenario.NAMESPACE, "service": scenario.SERVICE}
        servers = self._fleets[scenario.TRIMTAB].servers()
        self._prometheus.set_targets([Target(server.address, {"pod": server.name, **labels}) for server in servers])
