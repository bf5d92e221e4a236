"""The classes of traffic. Admission reads a row's columns, and never asks which row it has. This module is pure."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, eq=False)
class TrafficClass:
    """How admission treats some requests.

    Attributes:
        order: they go after all requests with a lower number.
        yields: whether they may use only spare capacity, and have no SLO.
        has_caller: whether a client waits for the response. If not, a request has no deadline, takes no place in the
            hold queue, and waits there even without admission control.
        may_queue: whether one may wait inside a server, where it would delay the next request.
        is_demand: whether the gateway reports them to the controller, which finds the others in their queue.
        takes_limit: whether the gateway holds a slot of the concurrency limit for each. With a lease, the worker does.
    """

    order: int
    yields: bool
    has_caller: bool
    may_queue: bool
    is_demand: bool
    takes_limit: bool


INTERACTIVE = TrafficClass(0, yields=False, has_caller=True, may_queue=True, is_demand=True, takes_limit=True)
LEASED = TrafficClass(0, yields=False, has_caller=True, may_queue=True, is_demand=False, takes_limit=False)
LOW_PRIORITY = TrafficClass(1, yields=True, has_caller=True, may_queue=True, is_demand=True, takes_limit=True)
LOW_LEASED = TrafficClass(1, yields=True, has_caller=True, may_queue=True, is_demand=False, takes_limit=False)
JOB = TrafficClass(3, yields=True, has_caller=False, may_queue=False, is_demand=False, takes_limit=True)

TRAFFIC_CLASSES = (INTERACTIVE, LEASED, LOW_PRIORITY, LOW_LEASED, JOB)
LOWERED = {INTERACTIVE: LOW_PRIORITY, LEASED: LOW_LEASED}
"""The class of an LLM request with a negative priority."""
