"""The Prometheus metrics of the services whose servers load models on demand."""

from collections.abc import Iterator, Sequence

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from trimtab_gateway.dashboard.model_loads import loaded_models
from trimtab_gateway.services.service import Service

MAX_MODEL_LABELS = 64
"""The names of a service that ever become labels. Clients choose them, and each adds a series per server."""
OTHER_MODELS = "(other)"


def swap_metrics(prefix: str, services: Sequence[Service], max_servers: int) -> Iterator[Metric]:
    """Yield each service's load time, and its servers' models and loads. Call this on the event loop."""
    labels = ["policy", "server"]
    text = "The measured time of one model load, on servers that load models on demand."
    load_time = GaugeMetricFamily(f"{prefix}model_load_seconds", text, labels=["policy"])
    text = f"1 for each model that a server has loaded on demand. After {MAX_MODEL_LABELS} names: `{OTHER_MODELS}`."
    models = GaugeMetricFamily(f"{prefix}server_loaded_model", text, labels=[*labels, "model"])
    text = "Model loads that this gateway's requests have caused."
    loads = CounterMetricFamily(f"{prefix}server_model_loads_total", text, labels=labels)
    text = "Estimated time that the server has spent on model loads."
    seconds = CounterMetricFamily(f"{prefix}server_model_load_seconds_total", text, labels=labels)
    for service in (each for each in services if each.pool.swaps_models):
        if service.pool.load_time.seconds is not None:
            load_time.add_metric([service.policy], service.pool.load_time.seconds)
        for server in sorted(service.pool.servers, key=lambda each: each.endpoint)[:max_servers]:
            values = [service.policy, server.endpoint]
            loads.add_metric(values, server.model_cache.loads)
            seconds.add_metric(values, server.model_cache.load_seconds)
            for label in sorted({_assign_label(service.model_labels, name) for name in loaded_models(server)}):
                models.add_metric([*values, label], 1)
    yield from (load_time, models, loads, seconds)


def _assign_label(labels: set[str], model: str) -> str:
    if len(labels) < MAX_MODEL_LABELS:
        labels.add(model)
    return model if model in labels else OTHER_MODELS
