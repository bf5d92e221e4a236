"""The whole controller, with its scheduler and clients, on a virtual clock.

It talks to a real Prometheus, a real Redis and the Kubernetes emulator, each through a proxy that a test can break.
There are two policies: `chat` is a Deployment with an HPA, and `plain` has only series of the FastAPI preset.
"""

import json
import uuid

import yaml
from support.socket_timeouts import SocketTimeouts
from support.virtual_controller import Controller, Log, drop_query_timeouts
from support.virtual_scheduler import run_apscheduler_on
from virtual_fleet import ModelServer, Scraper, Workload

from lab.cluster.emulator.faults import Faults
from lab.cluster.emulator.server import Router, Server
from lab.cluster.emulator.store import Store
from lab.mocks.proxy import DropReplies, FaultProxy, Hang, Refuse
from lab.no_skew import NO_SKEW
from trimtab_common.settings import Settings

START = 1_750_000_000.0
"""In the past, because Prometheus refuses samples from the future."""
INTERVAL = 15
REPLICAS = 3
POD_AGE_SECONDS = 3600
HISTORY_SECONDS = 60
"""Of metrics before the controller starts: enough to fill the rate window."""
SCRAPE_OFFSET = 3
"""Scrapes come 3, 8 and 13 s after a tick starts, so that the two never coincide."""
IDLE_OFFSET = 7.5
"""Tests act this long after a tick starts: after its timeouts have run out, and two scrapes before the next one."""
GAUGES = {
    "rate": "lab_rate",
    "latency": "lab_latency",
    "errors": "lab_errors",
    "cpu": "lab_cpu",
    "inFlight": "lab_in_flight",
}


class Link:
    """The network path from the controller to one system."""

    def __init__(self, proxy, sockets):
        self.address = proxy.address
        self.behave = proxy.behave
        self._port = proxy.port
        self._proxy = proxy
        self._sockets = sockets

    def refuse(self):
        self._proxy.behave(Refuse())

    def hang(self):
        """Swallow requests, so that each waits for its timeout."""
        self._proxy.behave(Hang())
        self._sockets.silent_ports.add(self._port)

    def lose_replies(self):
        """Deliver requests, but let each of them wait for its timeout."""
        self._proxy.behave(DropReplies())
        self._sockets.silent_ports.add(self._port)

    def heal(self):
        self._sockets.silent_ports.discard(self._port)
        self._proxy.heal()


class World:
    """Everything that the controller talks to. Between calls, one tick has ended and the next is not yet due."""

    def __init__(self, folder, clock, prometheus, redis, monkeypatch, stack):
        self.clock = clock
        self.namespace = f"t-{uuid.uuid4().hex[:8]}"
        self.chat = f"{self.namespace}/chat"
        self.plain = f"{self.namespace}/plain"
        self.policies = folder / "policies"
        self.policies.mkdir()
        self.redis = stack.enter_context(redis.client(decode_responses=True))
        self.log = Log(clock)
        self.log.attach()
        self._folder = folder
        self._stack = stack

        self._sockets = SocketTimeouts(clock, monkeypatch)
        drop_query_timeouts(monkeypatch)
        run_apscheduler_on(clock, monkeypatch)
        self.store = Store()
        for module in ("store", "ownership"):
            monkeypatch.setattr(f"lab.cluster.emulator.{module}.now", self._timestamp)
        self.store.create("namespaces", "", {"metadata": {"name": self.namespace}}, "test")
        api_server = Server(Router(self.store), Faults())
        stack.callback(api_server.stop)
        self._prometheus_port = prometheus.port
        self.to_prometheus = self._link(prometheus.port)
        self.to_redis = self._link(redis.port)
        self._api_port = int(api_server.url.rpartition(":")[2])
        self.to_kubernetes = self._link(self._api_port)

        self.scraper = Scraper(clock, prometheus.url)
        self.servers = {}
        self._deploy_servers()
        self.max_replicas = 10
        self.write_chat_policy()
        self.write_policy("plain", self.plain_spec())
        self.scraper.start(SCRAPE_OFFSET)
        clock.advance(HISTORY_SECONDS)
        stack.callback(clock.advance, INTERVAL)  # after the controllers have stopped: calls that hang time out

    def settings(self, kubernetes_link=None, **overrides):
        """Return the default settings, pointed at this world."""
        api_server = (kubernetes_link or self.to_kubernetes).address
        kubeconfig = self._folder / "kubeconfig"
        document = {
            "current-context": "test",
            "clusters": [{"name": "test", "cluster": {"server": f"http://{api_server}"}}],
            "users": [{"name": "test", "user": {}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        }
        kubeconfig.write_text(json.dumps(document))
        flags = {
            "policies": str(self.policies),
            "prometheus_url": f"http://{self.to_prometheus.address}",
            "redis_url": f"redis://{self.to_redis.address}/0",
            "kubernetes": "kubeconfig",
            "kubeconfig": str(kubeconfig),
        }
        return Settings.load(flags | overrides, environ={})

    def second_link_to_kubernetes(self):
        """Return a link for another controller, which stays up when `to_kubernetes` is broken."""
        return self._link(self._api_port)

    def second_link_to_prometheus(self):
        """Return a link that stands in for a policy's own Prometheus."""
        return self._link(self._prometheus_port)

    def start_controller(self, skew=NO_SKEW, **overrides):
        """Start a controller at the next whole interval, and run its first tick."""
        self.clock.advance(self.next_tick_at() - self.clock.monotonic())
        controller = Controller(self.settings(**overrides), self.clock, self.log, skew)
        self._stack.callback(controller.stop)
        self.clock.advance(IDLE_OFFSET)
        return controller

    def run_ticks(self, count):
        self.clock.advance(count * INTERVAL)

    def next_tick_at(self):
        """Return the monotonic time at which the next tick is due."""
        return self.clock.monotonic() + -self.clock.elapsed % INTERVAL

    def advance_to_last_scrape(self):
        """Advance until Prometheus has every sample that the next tick will read."""
        self.clock.advance(self.next_tick_at() - 1 - self.clock.monotonic())

    def finish_next_tick(self):
        self.clock.advance(self.next_tick_at() + IDLE_OFFSET - self.clock.monotonic())

    def write_policy(self, name, spec):
        """Write a policy with routing and a concurrency limit. A section that is None is left out."""
        metadata = {"name": name, "namespace": self.namespace}
        defaults = {"interval": f"{INTERVAL}s", "routing": {}, "concurrency": {"queue": name}}
        spec = {section: value for section, value in (defaults | spec).items() if value is not None}
        policy = {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": metadata, "spec": spec}
        (self.policies / f"{name}.yaml").write_text(yaml.safe_dump(policy))

    def plain_spec(self):
        selector = {"namespace": self.namespace, "service": "plain"}
        return {
            "instances": {"selector": selector, "key": "replica", "endpoint": "http://{replica}:8000"},
            "signals": {"preset": "fastapi", "window": "15s", "freshFor": "10s", "cpu": None},
        }

    def write_chat_policy(self, **overrides):
        queries = {signal: {"query": f"max by ($by) ({metric}{{$selector}})"} for signal, metric in GAUGES.items()}
        spec = {
            "instances": {"selector": {"namespace": self.namespace, "service": "chat"}},
            "signals": {"window": "15s", "freshFor": "10s", **queries},
            "scaling": {
                "scaleTargetRef": {"name": "chat"},
                "minReplicas": {"from": REPLICAS, "to": 6},
                "maxReplicas": {"from": self.max_replicas, "to": 60},
                "steps": {"every": "0s"},
            },
        }
        self.write_policy("chat", spec | overrides)

    def raise_max_replicas(self):
        """Edit the policy, so that the controller has an HPA write to make."""
        self.max_replicas += 1
        self.write_chat_policy()

    def hpa_bounds(self):
        spec = self.store.get("horizontalpodautoscalers", self.namespace, "chat")["spec"]
        return spec["minReplicas"], spec["maxReplicas"]

    def ranking(self, policy):
        return json.loads(self.redis.get(f"trimtab:{{{policy}}}:ranking"))

    def weights(self, policy):
        return {row["instance"]: row["weight"] for row in self.ranking(policy)["endpoints"]}

    def limit(self, policy):
        return int(self.redis.get(f"trimtab:{{{policy}}}:limit"))

    def seq(self, policy):
        """Return how many times the policy has been published."""
        return int(self.redis.hget(f"trimtab:{{{policy}}}:fence", "seq") or 0)

    def _deploy_servers(self):
        """Give each service three servers with capacities of 1 : 2 : 3, and pods that are long past their warm-up."""
        self.clock.step_wall_clock(-POD_AGE_SECONDS)
        workload = Workload(self.store, self.namespace, "chat", self._timestamp)
        for number in range(REPLICAS):
            size = number + 1
            self._add_server("chat", "pod", workload.add_pod(), rps=10.0 * size)
            self._add_server("plain", "replica", f"plain-{number}", rps=10.0 * size, latency_seconds=0.06 / size)
        self.clock.step_wall_clock(POD_AGE_SECONDS)

    def _add_server(self, service, key, name, **load):
        self.servers[name] = ModelServer({"namespace": self.namespace, "service": service, key: name}, **load)
        self.scraper.servers.append(self.servers[name])

    def _link(self, port):
        return Link(self._stack.enter_context(FaultProxy("127.0.0.1", port)), self._sockets)

    def _timestamp(self):
        return self.clock.now().strftime("%Y-%m-%dT%H:%M:%SZ")
