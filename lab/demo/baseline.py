"""The demo's baseline: Envoy's least-request load balancing, with outlier detection and the gateway's retries."""

from pathlib import Path
from typing import Any

import yaml

from lab.gateway import CONFIG, start_plain_envoy
from lab.process import Process

OUTLIER_DETECTION = {"consecutive_5xx": 5, "base_ejection_time": "30s", "max_ejection_percent": 50}
"""Envoy's defaults, except that it may eject half of the servers, as Trimtab may. Its 10 % is less than one of four."""
RETRY_BUDGET = "%DYNAMIC_METADATA(envoy.lb:trimtab-may-retry)%"
"""The part of the gateway's configuration in which the picker permits the retry of a 429 or 503."""


def start_baseline(folder: Path, *, port: int, servers: Path) -> Process:
    """Start the baseline on `port`, with the endpoints in the file `servers`.

    It keeps the default of two random choices. A full scan would send each retry back to the failing server, which
    always has the fewest requests.
    """
    return start_plain_envoy(folder, port=port, servers=servers, change=_add_resilience)


def _add_resilience(config: Any) -> None:
    """Add outlier detection, and the gateway's router filter with every retry permitted."""
    config["static_resources"]["clusters"][0]["outlier_detection"] = OUTLIER_DETECTION
    gateway_config = yaml.safe_load(CONFIG.read_text(encoding="utf-8").replace(RETRY_BUDGET, "yes"))
    router = _connection_managers(gateway_config)[0]["http_filters"][-1]
    for manager in _connection_managers(config):
        manager["http_filters"] = [router]


def _connection_managers(config: Any) -> list[Any]:
    chains = config["static_resources"]["listeners"][0]["filter_chains"]
    return [chain["filters"][0]["typed_config"] for chain in chains]
