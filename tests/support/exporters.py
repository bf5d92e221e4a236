"""Metrics recorded from real model servers under load, with the labels that the Prometheus operator adds."""

import re
import time
from pathlib import Path

from support import remote_write

from lab.mocks.mock_server import METRICS_TYPE, MockServer, Reply
from lab.prometheus import Target

CAPTURED = Path(__file__).parents[1] / "unit" / "common" / "policy" / "captured"
E2E = "vllm:e2e_request_latency_seconds"
VLLM = f"""\
vllm:num_requests_running{{engine="0"}} 3
vllm:num_requests_waiting{{engine="0"}} 1
{E2E}_bucket{{engine="0",le="2.5"}} 1
{E2E}_bucket{{engine="0",le="5"}} 4
{E2E}_bucket{{engine="0",le="+Inf"}} 4
{E2E}_count{{engine="0"}} 4
{E2E}_sum{{engine="0"}} 12
"""
"""The names and labels of vLLM 0.32."""
_FAILED = re.compile(r'^.*"5(xx|\d\d)".*\n', re.MULTILINE)
_COUNTER = re.compile(r"^(\S+_(?:total|count|sum|bucket)(?:\{.*\})?) (\S+)$", re.MULTILINE)
_SAMPLE = re.compile(r"^([^#\s{]+)(?:\{(.*)\})? (\S+)$", re.MULTILINE)
_LABEL = re.compile(r'(\w+)="((?:[^"\\]|\\.)*)"')


class Exporters(MockServer):
    """Serves each text at its name, without its failures; its counters rise by what the text says each second."""

    def __init__(self, **more):
        self.texts = {path.stem: _FAILED.sub("", path.read_text()) for path in CAPTURED.glob("*.txt")} | {
            "vllm": VLLM,
            **more,
        }
        self._started_at = time.monotonic()
        super().__init__(self._answer)

    def _answer(self, call):
        seconds = time.monotonic() - self._started_at
        text = _COUNTER.sub(lambda match: f"{match[1]} {seconds * float(match[2])}", self.texts[call.path.strip("/")])
        return Reply(text.encode(), content_type=METRICS_TYPE)

    def target(self, text, pod, *, port=8000, namespace="models", ip="10.0.0.1", **labels):
        """A target with the labels that a ServiceMonitor (`service=`) or a PodMonitor (`job=`) gives it."""
        labels = {"job": labels.get("service", ""), "container": "server", "endpoint": "http", **labels}
        named = {"namespace": namespace, "pod": pod, "instance": f"{ip}:{port}", "__metrics_path__": f"/{text}"}
        return Target(self.address, {**labels, **named})

    def store_scrapes(self, prometheus_url, targets):
        """Write ten minutes of scrapes on each side of now, so that no rate depends on the machine's speed."""
        now = int(time.time())
        for target in targets:
            remote_write.write(prometheus_url, self.scraped(target, range(now - 600, now + 600, 15)))

    def scraped(self, target, times):
        """Return, for `remote_write.write`, what Prometheus would store if it scraped `target` at these times."""
        target_labels = dict(target.labels)
        text = self.texts[target_labels.pop("__metrics_path__").strip("/")]
        series = [({**target_labels, "__name__": "up"}, [remote_write.sample(1, at) for at in times], [])]
        for line in _SAMPLE.finditer(text):
            name, label_text, value = line.groups("")
            own = {f"exported_{key}" if key in target_labels else key: one for key, one in _LABEL.findall(label_text)}
            is_counter = _COUNTER.match(line[0])
            factors = [1 + at - times[0] if is_counter else 1 for at in times]
            samples = [
                remote_write.sample(float(value) * factor, at) for factor, at in zip(factors, times, strict=True)
            ]
            series.append(({**own, **target_labels, "__name__": name}, samples, []))
        return series
