"""A cluster that has only what a test adds, and scripted servers for its pods."""

from contextlib import ExitStack, closing

import pytest
from support.forwarding_api import serve_forwarding_api
from support.scripted_api import ScriptedApi

from lab.ports import free_port
from trimtab_common.settings import Settings


@pytest.fixture
def cluster(tmp_path):
    with serve_forwarding_api(tmp_path) as api:
        yield api


@pytest.fixture
def settings(cluster):
    """Those of a laptop on which nothing listens at the default addresses."""
    unused = f"127.0.0.1:{free_port()}"
    return Settings(
        kubeconfig=cluster.kubeconfig,
        kubernetes_timeout_seconds=60.0,
        prometheus_url=f"http://{unused}",
        redis_url=f"redis://{unused}",
    )


@pytest.fixture
def start_server():
    """Return a function that starts a server with a handler of its requests."""
    with ExitStack() as stack:

        def start(handler):
            server = stack.enter_context(closing(ScriptedApi()))
            server.handler = handler
            return server

        yield start
