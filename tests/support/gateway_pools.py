"""A gateway's services without any I/O. The test plays the controller, Kubernetes, the servers and the proxy."""

from dataclasses import replace
from random import Random

from trimtab.balancer.shared_state import SharedState
from trimtab.contract import Endpoint, ranking_document
from trimtab_gateway.pool.cluster import Namespace, Pod
from trimtab_gateway.pool.models import parse_cards
from trimtab_gateway.request.headers import Request
from trimtab_gateway.services.directory import Directory
from trimtab_gateway.services.fleet import choose_service
from trimtab_gateway.services.service import Service, Shared

MODEL = "m"


def endpoint(number):
    return f"http://127.0.0.{number}:8000"


def number_of(address):
    return int(address.rpartition(":")[0].rpartition(".")[2])


def pod(number, workload="Deployment/llm", *, ready_at=0.0, terminating=False, **labels):
    return Pod(f"pod-{number}", f"127.0.0.{number}", ready_at, terminating, workload, labels or {"app": "llm"})


def namespace_with(clock, pods, **selectors):
    namespace = Namespace("models", clock)
    namespace.pods.replace({each.name: each for each in pods})
    namespace.services.replace(selectors)
    return namespace


class Pools:
    """Services whose servers are numbered, and all have one model."""

    def __init__(self, clock, **options):
        self.clock = clock
        self.shared = Shared(routes_by_model=True, clock=clock, random=Random(1), **options)
        self.directory = Directory(self.shared)
        self._seq = 0

    def add(self, name, weights=None, **fields):
        """Add a service, and publish a ranking of the servers in `weights` unless that is None."""
        state = SharedState(f"models/{name}", clock=self.clock)
        state._selector._random = Random(2).random
        service = Service(state, None, self.shared)
        self.directory.add(service)
        if weights is not None:
            self.publish(service, weights, **fields)
        return service

    def publish(self, service, weights, limit=None, lists_models=True, **fields):
        """Publish a ranking, given weights by server number, or only the numbers."""
        weights = weights if isinstance(weights, dict) else dict.fromkeys(weights, 1.0)
        rows = [Endpoint(endpoint(n), f"pod-{n}", n, weight, "serving") for n, weight in weights.items()]
        self._seq += 1
        timing = {"seq": self._seq, "published_at": self.clock.time(), "valid_for": 900}
        text = ranking_document(policy=service.policy, endpoints=rows, limit=limit, panic=False, **timing, **fields)
        assert service.pool.state._ranking_cache.offer(text, self.clock.time())
        for name in service.pool.members.by_endpoint:
            service.pool.models.record(name, parse_cards([{"id": MODEL}]) if lists_models else None)
        service.on_change()

    def route(self, headers=None, **body):
        """Route a request for the model as the gateway does, and return its assignment."""
        request = Request({":method": "POST", ":path": "/v1/responses", **(headers or {})}, has_body=True, model=MODEL)
        services = self.directory.by_model(MODEL)
        request.has_several_services = len(services) > 1
        prompts = {service.pool: service.scheduler.read_prompt(request, body) for service in services}
        prompts = {pool: prompt for pool, prompt in prompts.items() if prompt is not None}
        return choose_service(services, request, prompts, self.shared).scheduler.assign(request, prompts)

    def play(self, count, respond=lambda _: (200, 1.0), body=lambda _: {}, gap_seconds=0.1):
        """Send requests at a fixed rate, and return their servers. `respond` gives a server's status and latency."""
        servers = []
        for index in range(count):
            assignment = self.route(**body(index))
            servers.append(number_of(assignment.address))
            status, seconds = respond(servers[-1])
            self.clock.call_later(seconds, lambda a=assignment, s=status: answer(a, s))
            self.clock.advance(gap_seconds)
        return servers


def answer(assignment, status=200):
    assignment.on_response(status, assignment.address, 1)
    assignment.finish()


def change_settings(pool, **changes):
    """Change settings that no ranking carries."""
    pool.policy_settings = replace(pool.policy_settings, **changes)
    pool.settings = replace(pool.settings, **changes)
