"""A real Redis, a Prometheus that says what a test wants, and the controller between them."""

import contextlib

import pytest
from support.daemon import Daemon
from support.eventually import PATIENCE_SECONDS
from support.house import house_in
from support.redis_lab import RedisServer
from support.teams import TeamPrometheus


@pytest.fixture
def house(tmp_path, clock, monkeypatch, capfd):
    """An installation in virtual time."""
    with house_in(tmp_path, clock, monkeypatch, capfd) as made:
        yield made


class ProcessHouse:
    """An installation whose controller is a real process, for tests in which the process is the subject."""

    def __init__(self, folder, stack):
        self.policies = folder / "policies"
        self.redis = stack.enter_context(RedisServer(folder / "redis"))
        self.prometheus = stack.enter_context(TeamPrometheus())
        self.look = stack.enter_context(self.redis.client())
        self._folder = folder
        self._stack = stack

    def daemon(self, **options):
        """One more daemon, until the test ends."""
        flags = [
            f"--policies={self.policies}",
            f"--prometheus-url={self.prometheus.url}",
            f"--prometheus-timeout-seconds={PATIENCE_SECONDS}",
            f"--redis-url={self.redis.url}",
            f"--redis-timeout-seconds={PATIENCE_SECONDS}",
            "--kubernetes=off",
        ]
        return self._stack.enter_context(Daemon(self._folder, *flags, **options))

    def seq(self, team):
        """How often the team's policy was published."""
        return int(self.look.hget(f"trimtab:{{models/{team}}}:fence", "seq") or 0)


@pytest.fixture
def process_house(tmp_path):
    with contextlib.ExitStack() as stack:
        yield ProcessHouse(tmp_path, stack)
