"""The client-side load balancer, which combines the published ranking with its own observations.

    Balancer, AsyncBalancer   for threads and for asyncio
    Ticket                    one request in flight on one endpoint, returned by `pick()`
    Status, State             what a balancer knows, and how fresh that is

Internally, `selector` chooses endpoints using `health`, `peer_load`, `affinity`, `outliers` and `weighted_table`.
For LLMs, `prompt` hashes a request, `prefix_router` chooses by `prefix_index`, and `prefix_log` shares it.
`popular_prefixes` decides when a prefix is worth a copy on another server.
`ranking_cache` tracks the published ranking, `heartbeat` shares in-flight counts between clients, and `session` holds
the Redis protocol logic that both balancers use.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from trimtab.balancer.base import Status
from trimtab.balancer.ranking_cache import State
from trimtab.balancer.ticket import Ticket

if TYPE_CHECKING:
    from trimtab.balancer.asynchronous import AsyncBalancer
    from trimtab.balancer.synchronous import Balancer

__all__ = ["AsyncBalancer", "Balancer", "State", "Status", "Ticket"]

_LAZY_MODULES = {"Balancer": "trimtab.balancer.synchronous", "AsyncBalancer": "trimtab.balancer.asynchronous"}


def __getattr__(name: str) -> Any:
    """Import a balancer class on first use, so that threaded programs do not load the asyncio one."""
    if name not in _LAZY_MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value = getattr(import_module(_LAZY_MODULES[name]), name)
    globals()[name] = value
    return value
