"""Simulated vLLM servers behind the pods of a `World`, for tests in which the load decides the replica count."""

import math
from collections import Counter, defaultdict

from acceptance_world import HISTORY_SAMPLES, INTERVAL_SECONDS
from support import remote_write

CAPACITY_RPS = 5.0
"""The throughput of one server."""
SLO_SECONDS = 8.0
NORMAL_LATENCY_SECONDS = 2.0
OVERLOADED_LATENCY_SECONDS = 20.0
OUTPUT_TOKENS = 100
BUCKETS = (1.0, 2.5, 5.0, 10.0, 30.0, math.inf)
LATENCY = "vllm:e2e_request_latency_seconds"
ITL = "vllm:inter_token_latency_seconds"

POLICY_SECTIONS = {"signals": {"preset": "vllm", "window": "4s"}, "slo": {"latency": f"{SLO_SECONDS:g}s"}}


class VllmFleet:
    """Replaces the world's exporter. The load is spread evenly, and what exceeds a server's capacity waits there.

    Attributes:
        load_rps: the request rate of the whole service.
        has_tokens: False for servers that produce no output tokens, as with embeddings.
        unscraped: the pods whose scrapes fail.
    """

    def __init__(self, world, load_rps):
        self.load_rps = load_rps
        self.has_tokens = True
        self.unscraped = set()
        self._world = world
        self._counters = defaultdict(Counter)
        self._waiting = Counter()
        self._written_at = {}
        world.exporter = self

    def pods(self):
        """Return the names of the pods that are not terminating."""
        pods = self._world.api.get(self._world.paths.pods)["items"]
        return sorted(pod["metadata"]["name"] for pod in pods if "deletionTimestamp" not in pod["metadata"])

    def publish(self):
        """Serve the load up to the current time, and write each pod's metrics to Prometheus."""
        now = self._world.clock.time()
        pods = self.pods()
        samples = defaultdict(list)
        for pod in pods:
            last = self._written_at.get(pod, now - HISTORY_SAMPLES * INTERVAL_SECONDS)
            self._written_at[pod] = now
            for step in range(1, round((now - last) / INTERVAL_SECONDS) + 1):
                at = last + step * INTERVAL_SECONDS
                is_scraped = pod not in self.unscraped
                samples[pod, "up", None].append(remote_write.sample(is_scraped, at))
                for (metric, bound), value in self._serve(pod, self.load_rps / len(pods)).items():
                    sample = remote_write.sample(value, at) if is_scraped else remote_write.staleness_marker(at)
                    samples[pod, metric, bound].append(sample)
        if samples:
            series = [(self._labels(*key), values, []) for key, values in samples.items()]
            remote_write.write(self._world.prometheus_url, series)

    def _serve(self, pod, arrival_rps):
        """Advance one server by one interval, and return its metrics by name and bucket bound."""
        offered = self._waiting[pod] + arrival_rps * INTERVAL_SECONDS
        completed = min(offered, CAPACITY_RPS * INTERVAL_SECONDS)
        self._waiting[pod] = offered - completed
        latency = OVERLOADED_LATENCY_SECONDS if arrival_rps > CAPACITY_RPS else NORMAL_LATENCY_SECONDS
        tokens = completed * OUTPUT_TOKENS if self.has_tokens else 0
        counters = self._counters[pod]
        counters[f"{LATENCY}_count", None] += completed
        counters[f"{LATENCY}_sum", None] += completed * latency
        counters[f"{ITL}_count", None] += tokens
        counters[f"{ITL}_sum", None] += tokens * NORMAL_LATENCY_SECONDS / OUTPUT_TOKENS
        for bound in BUCKETS:
            counters[f"{LATENCY}_bucket", bound] += completed if latency <= bound else 0
        return {
            **counters,
            ("vllm:num_requests_running", None): completed / INTERVAL_SECONDS * NORMAL_LATENCY_SECONDS,
            ("vllm:num_requests_waiting", None): self._waiting[pod],
        }

    def _labels(self, pod, metric, bound):
        labels = {"__name__": metric, "namespace": self._world.namespace, "service": "web", "pod": pod}
        return labels if bound is None else {**labels, "le": "+Inf" if math.isinf(bound) else str(bound)}
