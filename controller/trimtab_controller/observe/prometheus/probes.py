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

_FILTERED_RATE = re.compile(
    rf"rate\((?P<metric>\w+)\{{\$selector,(?P<label>{'|'.join(METHOD_LABELS)})!~\"(?P<excluded>[^\"]*)\"[^}}]*\}}"
    r"\[\$window\]\)"
)
_PLAIN_PATH = re.compile(r"[\w/.:~-]{1,200}", re.ASCII)


def without_probes(template: str, probe_rps: Mapping[str, float], window_seconds: float) -> str:
    """Return a preset's query with the probes' rates as 0. Each filtered `rate` must be the whole operand of a sum."""

    def rewrite(rate: re.Match[str]) -> str:
        paths = sorted(p for p in probe_rps if _PLAIN_PATH.fullmatch(p) and not re.fullmatch(rate["excluded"], p))
        if not paths:
            return rate[0]
        highest_rps = RATE_TOLERANCE * max(probe_rps[path] for path in paths) + SPARE_REQUESTS / window_seconds
        counter = re.sub(r"_(sum|bucket)$", "_count", rate["metric"])
        pattern = "|".join(paths).replace(".", "[.]")
        probes = f'{counter}{{$selector,{rate["label"]}=~"{pattern}",{METHOD_LABELS[rate["label"]]}="GET"}}'
        return f"{rate[0]} unless ignoring (le) (rate({probes}[$window]) <= {highest_rps:.4f}) or 0 * {rate[0]}"

    return _FILTERED_RATE.sub(rewrite, template)
