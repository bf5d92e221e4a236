"""FastAPI with starlette_exporter."""

from functools import partial

from lab.recordings.asgi import BROKEN_STREAM_LOADS, PROBE, install_asgi, start_asgi
from lab.recordings.load import State
from lab.recordings.server import BlindSpot, Reading, Server
from trimtab_common.signals import Signal

SERVERS = (
    Server(
        name="starlette-exporter",
        preset="starlette-exporter",
        options="default options; half of the failures are streams that break after their headers",
        install=partial(install_asgi, "starlette-exporter"),
        start=partial(start_asgi, factory="with_starlette_exporter"),
        loads=BROKEN_STREAM_LOADS,
        probe=PROBE,
        blind_spots=(
            BlindSpot(
                (Signal.LATENCY, Signal.IN_FLIGHT),
                Reading.LOW,
                "a stream that breaks is timed only until its last chunk",
                states=(State.FAILING,),
            ),
        ),
    ),
)
