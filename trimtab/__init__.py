"""Trimtab's client library: a load balancer and a request queue for model servers. It depends only on redis-py."""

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
        RedisFull,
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
    "RedisFull",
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
"""The module of each public name that is not in `trimtab.errors`."""


def __getattr__(name: str) -> Any:
    """Import a public name on first use, so that `import trimtab` stays fast."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value = getattr(import_module(_LAZY_MODULES.get(name, "trimtab.errors")), name)
    globals()[name] = value
    return value
