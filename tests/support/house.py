"""One installation that several teams share: a Redis, a scripted Prometheus and a controller, all in virtual time."""

import contextlib
import subprocess

from support.socket_timeouts import SocketTimeouts
from support.teams import INTERVAL_SECONDS, TeamPrometheus
from support.virtual_controller import Controller, Log, run_commands_on
from support.virtual_redis import VirtualRedis
from support.virtual_scheduler import run_apscheduler_on

from trimtab_common.settings import Settings, flag_name
from trimtab_controller.cli import main


class House:
    """What all teams share. Between calls, one tick has ended and the next is not yet due.

    Attributes:
        settings: what controllers and commands are given, by field name. A test may change it before it starts one.
    """

    def __init__(self, folder, clock, monkeypatch, capture, stack):
        self.clock = clock
        self.policies = folder / "policies"
        self.redis = stack.enter_context(VirtualRedis(_made(folder / "redis")))
        self.redis.follow(clock)
        self.prometheus = stack.enter_context(TeamPrometheus(clock))
        self.log = Log(clock, "debug")
        self.settings = {
            "policies": self.policies,
            "prometheus_url": self.prometheus.url,
            "redis_url": self.redis.url,
            "kubernetes": "off",
        }
        self._capture = capture
        self._stack = stack
        SocketTimeouts(clock, monkeypatch)
        run_apscheduler_on(clock, monkeypatch)
        run_commands_on(clock, monkeypatch)
        self.look = stack.enter_context(self.redis.client())

    def flags(self):
        """Return the settings as command-line flags."""
        return [f"{flag_name(name)}={value}" for name, value in self.settings.items()]

    def start_controller(self):
        """Start a controller that lasts until the test ends, and run its first tick."""
        self.log.attach()
        settings = Settings.load({name: str(value) for name, value in self.settings.items()}, environ={})
        controller = Controller(settings, self.clock, self.log)
        self._stack.callback(controller.stop)
        self.clock.advance(INTERVAL_SECONDS / 2)
        return controller

    def run_ticks(self, count):
        self.clock.advance(count * INTERVAL_SECONDS)

    def command(self, *arguments):
        """Run one command with this installation's flags, and return its exit code and output."""
        code = main([*arguments, *self.flags()])
        printed = self._capture.readouterr()
        self.log.attach()  # `run` sends the log to standard output
        return subprocess.CompletedProcess(arguments, code, printed.out, printed.err)

    def seq(self, team):
        """How often the team's policy was published."""
        return int(self.look.hget(f"trimtab:{{models/{team}}}:fence", "seq") or 0)

    def assert_each_tick_publishes(self, *teams, ticks=3):
        """Run `ticks` ticks, and check that each of them publishes each of these teams exactly once."""
        expected = {team: self.seq(team) + ticks for team in teams}
        self.run_ticks(ticks)
        published = {team: self.seq(team) for team in teams}
        assert published == expected, f"published {published}, expected {expected}"


@contextlib.contextmanager
def house_in(folder, clock, monkeypatch, capture):
    """Run a `House` with its files in `folder`. `capture` is pytest's `capsys` or `capfd`."""
    with contextlib.ExitStack() as stack:
        yield House(folder, clock, monkeypatch, capture, stack)


def _made(folder):
    folder.mkdir(exist_ok=True)
    return folder
