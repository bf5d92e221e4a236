"""The servers, the durations, and each contender's policy."""

from typing import Any

from bench.real_models.ranking.control_plane import NAMESPACE

BACKLOG = "backlog"
SERVERS = 2
SLOTS = 8
SERVICE_SECONDS = 0.5
"""A request's mean time in a slot. Less gives more samples, but all fleets must fit into one core."""
RUN_SECONDS = 300
SCRAPE_INTERVAL = "15s"
MAX_LIMIT = 400
BACKLOG_DESCRIPTION = (
    f"{SERVERS} servers for each contender: FastAPI, MiniLM in 8 bits, paced to {SLOTS} slots of {SERVICE_SECONDS:g} s"
)

BEST_FIXED = "best-fixed"
DEFAULT = "default"
ADAPTIVE_STARTS = {"adaptive-low": 1, "adaptive-high": 40}
"""Their `perInstance`."""
CONTENDERS = (BEST_FIXED, DEFAULT, *ADAPTIVE_STARTS)


def build_policies(best_limit: int) -> dict[str, dict[str, Any]]:
    """Return each contender's policy. They differ only in `concurrency`, and have the default timers and no SLO."""
    sections = {BEST_FIXED: {"perInstance": best_limit // SERVERS}, DEFAULT: {}}
    for contender, per_instance in ADAPTIVE_STARTS.items():
        sections[contender] = {"perInstance": per_instance, "adaptive": True, "max": MAX_LIMIT}
    return {contender: _build_policy(contender, concurrency) for contender, concurrency in sections.items()}


def _build_policy(contender: str, concurrency: dict[str, int]) -> dict[str, Any]:
    return {
        "apiVersion": "trimtab/v1",
        "kind": "LoadPolicy",
        "metadata": {"name": contender, "namespace": NAMESPACE},
        "spec": {
            "instances": {"selector": {"job": contender}, "key": "instance", "endpoint": "http://{instance}"},
            "signals": {"preset": "fastapi", "cpu": None, "memory": None},
            "concurrency": concurrency,
        },
    }
