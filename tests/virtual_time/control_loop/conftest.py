"""Fixtures that run the whole controller in virtual time."""

import contextlib

import pytest
from virtual_world import START, World

from lab.clock import VirtualClock
from lab.prometheus import PrometheusServer


@pytest.fixture
def clock():
    return VirtualClock(START)


@pytest.fixture(scope="session")
def _remote_write_prometheus(tmp_path_factory):
    folder = tmp_path_factory.mktemp("virtual-prometheus")
    with PrometheusServer.start(folder, flags=["--web.enable-remote-write-receiver"]) as server:
        yield server


@pytest.fixture
def world(tmp_path, clock, _remote_write_prometheus, virtual_redis, monkeypatch):
    """Two services with two minutes of metrics, and no controller yet."""
    with contextlib.ExitStack() as stack:
        yield World(tmp_path, clock, _remote_write_prometheus, virtual_redis, monkeypatch, stack)


@pytest.fixture
def controller(world):
    """A controller in steady state: it has published both rankings and created the HPA."""
    running = world.start_controller()
    world.run_ticks(2)
    assert running.lines("problem") == []
    return running
