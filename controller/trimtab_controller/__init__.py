"""The controller: observes model servers, decides in small explained steps, and writes to Redis and Kubernetes."""

import sys
from pathlib import Path

_LIBRARY = Path(__file__).parent / "library"
"""The client library bundled with an installed controller. It takes precedence over a copy of another release."""
if _LIBRARY.is_dir():
    sys.path.insert(0, str(_LIBRARY))
