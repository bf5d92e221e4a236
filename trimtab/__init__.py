"""Trimtab's client library: what a model-serving application imports. Depends on redis only."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from trimtab._version import __version__

if TYPE_CHECKING:
    from trimtab.balancer import AsyncBalancer, Balancer
    from trimtab.errors import (
        IdReused,
        LeaseLost,
        NoEndpoints,
        QueueError,
        QueueFull,
        QueueUnavailable,
        RequestCancelled,
        RequestDead,
        RequestExpired,
        TrimtabError,
        UnknownRequest,
        WaitTimedOut,
    )
    from trimtab.queue import AsyncRequestQueue, RequestQueue

__all__ = [
    "AsyncBalancer",
    "AsyncRequestQueue",
    "Balancer",
    "IdReused",
    "LeaseLost",
    "NoEndpoints",
    "QueueError",
    "QueueFull",
    "QueueUnavailable",
    "RequestCancelled",
    "RequestDead",
    "RequestExpired",
    "RequestQueue",
    "TrimtabError",
    "UnknownRequest",
    "WaitTimedOut",
    "__version__",
]

_LAZY_MODULES = {
    "AsyncBalancer": "trimtab.balancer",
    "AsyncRequestQueue": "trimtab.queue",
    "Balancer": "trimtab.balancer",
    "RequestQueue": "trimtab.queue",
}
"""Of all that is not in `trimtab.errors`."""


def __getattr__(name: str) -> Any:
    """Import a public name's home when it is first used, so that `import trimtab` costs nothing."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value = getattr(import_module(_LAZY_MODULES.get(name, "trimtab.errors")), name)
    globals()[name] = value
    return value
