"""Plugins and fixtures that every test has."""

import pytest

from lab.clock import VirtualClock

pytest_plugins = [
    "pytester",
    "plugins.tiers",
    "plugins.durations",
    "plugins.overhead",
    "plugins.isolation",
    "plugins.skips",
    "plugins.planes",
    "plugins.properties",
    "plugins.tls",
]


@pytest.fixture
def clock():
    """A virtual clock for this test alone."""
    return VirtualClock()
