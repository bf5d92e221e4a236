"""Fork the tests' gateways and controllers from a process that has imported them."""

import pytest
from plugins.tiers import tier_of

from lab.fork_server import ForkServers
from lab.process import Process

REAL_START_TIERS = frozenset({"realtime", "release"})
"""These test the documented commands, signals during a start, and installations."""

_servers = pytest.StashKey[ForkServers]()


def pytest_configure(config):
    config.addinivalue_line("markers", "real_start: its gateways and controllers start as a user's do, without a fork")
    config.stash[_servers] = ForkServers()
    config.add_cleanup(config.stash[_servers].close)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    is_real = tier_of(item) in REAL_START_TIERS or item.get_closest_marker("real_start")
    Process.fork_servers = None if is_real else item.config.stash[_servers]
