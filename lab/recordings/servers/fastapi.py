"""FastAPI with prometheus-fastapi-instrumentator."""

from dataclasses import replace
from functools import partial

from lab.recordings.asgi import BROKEN_STREAM_LOADS, BROKEN_STREAMS, LOADS, PROBE, install_asgi, start_asgi
from lab.recordings.load import Request, State
from lab.recordings.server import SOCKET_WAIT, Server
from lab.recordings.sleeping_model import standard_loads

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
SERVERS = (_AWAITING, _BLOCKING)
