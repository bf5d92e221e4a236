"""Where a run keeps its files."""

import os
from pathlib import Path

PACKAGE = Path(__file__).resolve().parent
CONFIG = PACKAGE / "config"
ROOT = PACKAGE.parents[1]

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "trimtab" / "e2e"
"""Base images and build layers, shared by all clones."""
DEPENDENCIES = CACHE / "dependencies"
"""The conda prefix with Prometheus and Redis, from hack/e2e.sh."""

OUTPUT = ROOT / "out" / "e2e"
"""The files of the latest run."""
SOURCE = OUTPUT / "source"
"""A copy of the source tree under test."""
PREVIOUS_SOURCE = OUTPUT / "previous"
"""A copy of the release from which the upgrade starts."""
LOGS = OUTPUT / "logs"
ARRIVALS = LOGS / "arrivals.jsonl"
"""One line for each chat request that reached a server."""
STATE = OUTPUT / "state"
"""The node's data, which is removed when the run ends."""
IMAGES = STATE / "images"
"""The archives that the node imports."""
