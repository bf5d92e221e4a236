"""Metric names as OpenTelemetry's collector stores them. This is written apart from the controller's own rule."""

import re

UNSUFFIXED_COUNTERS = (
    "envoy_cluster_upstream_rq(?:_xx)?|nv_inference_request_(?:success|failure|duration_us)|Requests[245]XX"
    "|ts_(?:inference|queue)_latency_microseconds|(?:te|tgi)_request_(?:count|success|failure)"
    "|ovms_requests_(?:success|fail)|revision_(?:app_)?request_count|:tensorflow:serving:request_count"
    "|te_(?:embed|predict)_success"
)
"""The metrics that presets read, and that their servers declare as counters without ending them in `_total`."""


def with_total(name):
    """Return a name as the collector's default settings leave it: a counter has `total` once, as its last word."""
    if not (name.endswith("_total") or re.fullmatch(UNSUFFIXED_COUNTERS, name)):
        return name
    return "_".join([*(word for word in name.split("_") if word != "total"), "total"])


def underscores(name):
    return name.replace(":", "_")


def underscores_with_total(name):
    return underscores(with_total(name))


def trimmed_with_total(name):
    return underscores_with_total(name).lstrip("_") if ":" in name else with_total(name)
