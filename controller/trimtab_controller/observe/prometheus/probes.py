"""Keep a pod's probes out of the metrics of a web framework, which counts them like any request.

A probed path may also serve the model. So only its GET requests are left out, and only while the probes explain them.
"""

import re
from collections.abc import Mapping

RATE_TOLERANCE = 1.5
SPARE_REQUESTS = 2.0
"""A window may have this multiple of the expected probes, and these requests. More hides more real GET requests."""
METHOD_LABELS = {
    "handler": "method",
    "path": "method",
    "http_route": "http_request_method",
    "http_target": "http_method",
}
"""By the label for the path."""

_FILTERED_SERIES = re.compile(
    rf"(?P<metric>\w+)\{{\$selector,(?P<label>{'|'.join(METHOD_LABELS)})!~\"(?P<excluded>[^\"]*)\"[^}}]*\}}"
)
_FILTERED_RATE = re.compile(rf"rate\({_FILTERED_SERIES.pattern}\[\$window\]\)")
_PLAIN_PATH = re.compile(r"[\w/.:~-]{1,200}", re.ASCII)


def without_probes(template: str, probe_rps: Mapping[str, float], window_seconds: float) -> str:
    """Return a preset's query with the probes' rates as 0. Each filtered `rate` must be the whole operand of a sum."""

    def rewrite(rate: re.Match[str]) -> str:
        paths = _counted_paths(rate, probe_rps)
        if not paths:
            return rate[0]
        highest_rps = RATE_TOLERANCE * max(probe_rps[path] for path in paths) + SPARE_REQUESTS / window_seconds
        probes = _probe_counter(rate, paths)
        return f"{rate[0]} unless ignoring (le) (rate({probes}[$window]) <= {highest_rps:.4f}) or 0 * {rate[0]}"

    return _FILTERED_RATE.sub(rewrite, template)


def total_without_probes(template: str, probe_rps: Mapping[str, float]) -> str:
    """Return a preset's total without any GET of a probed path. It would jump if that depended on their rate."""

    def rewrite(series: re.Match[str]) -> str:
        paths = _counted_paths(series, probe_rps)
        return f"{series[0]} unless {_probe_counter(series, paths)}" if paths else series[0]

    return _FILTERED_SERIES.sub(rewrite, template)


def _counted_paths(series: re.Match[str], probe_rps: Mapping[str, float]) -> list[str]:
    """Return the probed paths that the preset's own filter lets through."""
    return sorted(p for p in probe_rps if _PLAIN_PATH.fullmatch(p) and not re.fullmatch(series["excluded"], p))


def _probe_counter(series: re.Match[str], paths: list[str]) -> str:
    """Return the selector for a metric's count of the GET requests to these paths."""
    counter = re.sub(r"_(sum|bucket)$", "_count", series["metric"])
    pattern = "|".join(paths).replace(".", "[.]")
    return f'{counter}{{$selector,{series["label"]}=~"{pattern}",{METHOD_LABELS[series["label"]]}="GET"}}'
