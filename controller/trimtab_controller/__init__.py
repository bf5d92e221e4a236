"""The daemon: observes model servers, decides in small explained steps, acts on Redis and Kubernetes."""

import sys
from pathlib import Path

_LIBRARY = Path(__file__).parent / "library"
"""The client library as an installed daemon carries it. It goes before any other, which may be of another release."""
if _LIBRARY.is_dir():
    sys.path.insert(0, str(_LIBRARY))
