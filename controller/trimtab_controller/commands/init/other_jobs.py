"""Name the jobs that have HTTP metrics but no known model server, and say how to write their policies."""

from collections.abc import Iterable, Sequence

from trimtab._project import DOCS
from trimtab_common.errors import DependencyError, Rejected
from trimtab_controller.commands.init.discovery import NAMESPACE_LABELS, ModelServer, RunQuery, namespace_of

INFRASTRUCTURE_NAMESPACES = frozenset({"kube-system", "monitoring"})
"""Their jobs are named only on request, as nearly all of them have HTTP metrics and none serves a model."""
_OWN_QUERIES = f"Write a policy with `latency` and `rate` as PromQL, see {DOCS}/signals.md"
_PRESET = f"Write a policy with `preset: {{}}`, see {DOCS}/presets.md"
_PROXY = f"which describes the servers behind a proxy. {_PRESET}"
_UNTRANSLATED = (
    "but the presets read OpenTelemetry's names only with underscores and units. "
    f"{_OWN_QUERIES}, or store them with the translation strategy UnderscoreEscapingWithSuffixes"
)
ADVICE_BY_METRIC = {
    **dict.fromkeys(
        (
            "http.server.request.duration_seconds_count",
            "http.server.request.duration_count",
            "http_server_request_duration_count",
            "http.server.duration_milliseconds_count",
            "http.server.duration_count",
            "http_server_duration_count",
        ),
        _UNTRANSLATED,
    ),
    "litellm_deployment_total_requests_total": _PROXY.format("litellm"),
    "litellm_deployment_requests_total": _PROXY.format("litellm"),  # as OpenTelemetry's collector renames it
    "istio_requests_total": _PROXY.format("istio"),
    "envoy_cluster_upstream_rq_time_count": _PROXY.format("envoy"),
    "http_request_duration_seconds_count": (
        f"which many libraries export with different labels. Try `preset: fastapi`. If it reads nothing: {_OWN_QUERIES}"
    ),
    **dict.fromkeys(
        (
            "http_server_requests_seconds_count",
            "flask_http_request_duration_seconds_count",
            "django_http_requests_latency_seconds_by_view_method_count",
            "http_requests_total",
        ),
        f"which matches no preset. {_OWN_QUERIES}",
    ),
}
"""Common HTTP metrics, each with the reason and the next step. A job is described by the first one that it has."""


def explain_other_jobs(run_query: RunQuery, known: Iterable[ModelServer], only: Sequence[str]) -> dict[str, list[str]]:
    """Return the messages for each job with HTTP metrics and no known server: one for each of its namespaces.

    Args:
        only: the namespaces to search; empty for all.
    """
    covered = {(server.labels.get("job", ""), namespace_of(server.labels)) for server in known}
    labels = ", ".join(("job", *NAMESPACE_LABELS))
    messages: dict[str, list[str]] = {}
    for metric, advice in ADVICE_BY_METRIC.items():
        names = dict.fromkeys((metric, metric.removesuffix("_count")))  # a native histogram has no suffix
        query = " or ".join(f'group by ({labels}) ({{__name__="{name}"}})' for name in names)
        try:
            found = run_query(query).series
        except Rejected:  # some stores refuse a name with dots
            continue
        except DependencyError:  # a hint must not fail the command
            break
        for series in found:
            job = series.labels.get("job", "")
            namespace = namespace_of(series.labels)
            is_searched = namespace in only if only else namespace not in INFRASTRUCTURE_NAMESPACES
            if job and is_searched and (job, namespace) not in covered:
                covered.add((job, namespace))
                where = f" in {namespace}" if namespace else ""
                messages.setdefault(job, []).append(f"job {job}{where} is left out: it has {metric}, {advice}")
    return messages
