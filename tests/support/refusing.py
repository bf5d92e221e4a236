"""An address for a server that is down."""

import contextlib
import socket


@contextlib.contextmanager
def refusing_socket():
    """Yield `host:port` of a socket that is bound but does not listen, so that no other program can answer there."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{bound.getsockname()[1]}"
