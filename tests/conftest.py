"""Plugins and fixtures that every test has."""

from math import inf

import pytest

from lab.clock import VirtualClock
from trimtab._outage_log import Outage

pytest_plugins = [
    "pytester",
    "plugins.tiers",
    "plugins.durations",
    "plugins.overhead",
    "plugins.forks",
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


@pytest.fixture(autouse=True)
def _forget_reminders():
    """Reset the process-wide rate limit of reminders, because each test restarts the virtual time."""
    Outage._last_turn_at = -inf
