"""A real redis-server on a free loopback port, stopped whatever happens."""

import subprocess
import time
from contextlib import contextmanager

import pytest
import redis
from support.eventually import PATIENCE_SECONDS

from lab.ports import free_port


@contextmanager
def redis_server(folder, *arguments, port=None, program="redis-server"):
    """Yields (port, process) once it answers."""
    port = port or free_port()
    command = [
        program,
        "--port",
        str(port),
        "--bind",
        "127.0.0.1",
        "--save",
        "",
        "--appendonly",
        "no",
        "--dir",
        str(folder),
    ]
    process = subprocess.Popen([*command, *arguments], stdout=subprocess.DEVNULL, stderr=subprocess.STDOUT)
    try:
        _await_answer(port, process)
        yield port, process
    finally:
        process.kill()
        process.wait()


def _await_answer(port, process):
    until = time.monotonic() + PATIENCE_SECONDS
    probe = redis.Redis(port=port, retry=None, socket_timeout=1)
    try:
        while time.monotonic() < until and process.poll() is None:
            try:
                probe.ping()
            except redis.AuthenticationError, redis.exceptions.NoPermissionError:
                return
            except redis.ConnectionError, redis.TimeoutError:
                time.sleep(0.02)
            else:
                return
    finally:
        probe.close()
    pytest.fail(f"redis-server did not answer on port {port}")
