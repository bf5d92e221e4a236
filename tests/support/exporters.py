"""Metrics recorded from real model servers under load, with the labels that the Prometheus operator adds."""

import contextlib
import re
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from support import remote_write

from lab.prometheus import Target

CAPTURED = Path(__file__).parents[1] / "unit" / "policy" / "captured"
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


class Exporters:
    """Serves each text at its name, without its failures; its counters rise by what the text says each second."""

    def __init__(self, **more):
        self.texts = {path.stem: _FAILED.sub("", path.read_text()) for path in CAPTURED.glob("*.txt")} | {
            "vllm": VLLM,
            **more,
        }
        started, texts = time.monotonic(), self.texts

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self):
                past = time.monotonic() - started
                text = texts[self.path.strip("/")]
                body = _COUNTER.sub(lambda found: f"{found[1]} {past * float(found[2])}", text).encode()
                self.send_response(200)
                self.send_header("Content-Type", "text/plain; version=0.0.4")
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                with contextlib.suppress(ConnectionError):  # a Prometheus that stops waits for no answer
                    self.wfile.write(body)

            def log_message(self, *_):
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        threading.Thread(target=self._server.serve_forever, args=(0.1,), daemon=True).start()

    def target(self, text, pod, *, port=8000, namespace="models", ip="10.0.0.1", **labels):
        """A target with the labels that a ServiceMonitor (`service=`) or a PodMonitor (`job=`) gives it."""
        labels = {"job": labels.get("service", ""), "container": "server", "endpoint": "http", **labels}
        named = {"namespace": namespace, "pod": pod, "instance": f"{ip}:{port}", "__metrics_path__": f"/{text}"}
        return Target(f"127.0.0.1:{self._server.server_port}", {**labels, **named})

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

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._server.shutdown()
        self._server.server_close()
