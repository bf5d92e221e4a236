"""FastAPI with prometheus-fastapi-instrumentator."""

from dataclasses import replace
from functools import partial

from lab.recordings.asgi import BROKEN_STREAM_LOADS, BROKEN_STREAMS, LOADS, PROBE, install_asgi, start_asgi
from lab.recordings.load import Load, Request, State
from lab.recordings.server import SOCKET_WAIT, BlindSpot, Reading, Remedy, Server
from lab.recordings.sleeping_model import SUCCESS, standard_loads
from trimtab_common.signals import Signal

_SURGE = Load((Request("/threaded", {**SUCCESS, "seconds": 0.5}),), clients=240, period_seconds=40.0)
"""Six requests per second, of which the model finishes four. After 20 s, FastAPI's 40 threads are all taken."""
_POOLED_PAGE = BlindSpot(
    (Signal.RATE, Signal.LATENCY, Signal.LATENCY_QUANTILE, Signal.IN_FLIGHT),
    Reading.ABSENT,
    "the metrics page waits for a thread behind the requests, until the scrapes time out",
    states=(State.FULL,),
    remedy=Remedy.SILENCE,
)

_AWAITING = Server(
    name="fastapi",
    preset="fastapi",
    options="default options; the handler awaits the model",
    install=partial(install_asgi, "prometheus-fastapi-instrumentator"),
    start=partial(start_asgi, factory="with_instrumentator"),
    loads=LOADS,
    probe=PROBE,
)
_BLOCKING = replace(
    _AWAITING,
    name="fastapi-blocking",
    options="default options; an async handler that blocks the event loop; when failing, a handler that streams too",
    loads=standard_loads(partial(Request, "/blocking")) | {State.FAILING: BROKEN_STREAM_LOADS[State.FAILING]},
    blind_spots=(SOCKET_WAIT, BROKEN_STREAMS),
)
_THREADED = replace(
    _AWAITING,
    name="fastapi-threaded",
    options="default options; a def handler, which runs in the thread pool; when full, more arrives than it finishes",
    loads=standard_loads(partial(Request, "/threaded")) | {State.FULL: _SURGE},
    blind_spots=(_POOLED_PAGE,),
)
SERVERS = (_AWAITING, _BLOCKING, _THREADED)
