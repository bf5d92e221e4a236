"""FastAPI with OpenTelemetry's instrumentation and Prometheus exporter, under the stable and the old metric names."""

from dataclasses import replace
from functools import partial

from lab.recordings.asgi import BROKEN_STREAM_LOADS, BROKEN_STREAMS, PROBE, install_asgi, start_asgi
from lab.recordings.server import Server

_STABLE = Server(
    name="opentelemetry",
    preset="opentelemetry",
    options="OTEL_SEMCONV_STABILITY_OPT_IN=http; half of the failures are streams that break after their headers",
    install=partial(install_asgi, "opentelemetry-instrumentation-fastapi"),
    start=partial(start_asgi, factory="with_opentelemetry", env={"OTEL_SEMCONV_STABILITY_OPT_IN": "http"}),
    loads=BROKEN_STREAM_LOADS,
    probe=PROBE,
)
_LEGACY = replace(
    _STABLE,
    name="opentelemetry-legacy",
    preset="opentelemetry-legacy",
    options="default options; half of the failures are streams that break after their headers",
    start=partial(start_asgi, factory="with_opentelemetry"),
    blind_spots=(BROKEN_STREAMS,),
)
SERVERS = (_STABLE, _LEGACY)
