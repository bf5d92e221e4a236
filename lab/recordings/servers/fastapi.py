"""FastAPI with prometheus-fastapi-instrumentator."""

from functools import partial

from lab.recordings.asgi import LOADS, PROBE, install_asgi, start_asgi
from lab.recordings.server import Server

_AWAITING = Server(
    name="fastapi",
    preset="fastapi",
    options="default options; the handler awaits the model",
    install=partial(install_asgi, "prometheus-fastapi-instrumentator"),
    start=partial(start_asgi, factory="with_instrumentator"),
    loads=LOADS,
    probe=PROBE,
)
SERVERS = (_AWAITING,)
