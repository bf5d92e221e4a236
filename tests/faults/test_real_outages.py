"""The controller as a process, while real systems are killed or paused, and while it is stopped or killed itself.

The full outage table, with exact times, is in `tests/virtual_time/control_loop/`.
"""

import contextlib
import signal
import sys
from pathlib import Path

import pytest
from fault_world import INTERVAL, REPLICAS, World
from support import quick_lease
from support.eventually import eventually

pytestmark = pytest.mark.realtime

DEFAULT_LIMIT = 5 * REPLICAS
OUTAGES = {
    "Prometheus killed": (lambda w: w.prometheus.process.kill(), lambda w: w.prometheus.restart(), "refused"),
    "Prometheus paused": (lambda w: w.prometheus.process.pause(), lambda w: w.prometheus.process.resume(), "no answer"),
    "Redis killed": (lambda w: w.redis.process.kill(), lambda w: w.redis.restart(), "refused"),
    "Redis paused": (lambda w: w.redis.process.pause(), lambda w: w.redis.process.resume(), "no answer"),
    "Kubernetes killed": (lambda w: w.cluster.kill(), lambda w: w.cluster.restart(), "refused"),
    "Kubernetes paused": (lambda w: w.cluster.pause(), lambda w: w.cluster.resume(), "no answer"),
}


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        yield World(tmp_path_factory.mktemp("world"), stack)


@pytest.mark.parametrize("outage", OUTAGES)
def test_controller_keeps_ticking_through_an_outage_and_recovers(world, tmp_path, outage):
    system = outage.split()[0]
    begin, end, message = OUTAGES[outage]
    with world.controller(tmp_path) as daemon:
        eventually(lambda: daemon.get("/readyz")[0] == 200 and world.hpa_is_up_to_date())
        daemon.await_ticks(1)  # so that the outage begins between two ticks
        log_start = daemon.mark()
        _, seq = world.fence()
        begin(world)
        try:
            world.raise_max_replicas()
            daemon.await_ticks(2)
            (problem,) = daemon.lines("problem", log_start)
            assert (problem["system"], problem.get("policy")) == (system, None)
            assert message in problem["message"]
            assert daemon.lines("tick missed", log_start) == []
            assert (daemon.get("/healthz")[0], daemon.get("/readyz")[0]) == (200, 200)
            if system != "Redis":
                assert (world.fence()[1], world.limit()) == (seq + 2, DEFAULT_LIMIT)
            if system != "Kubernetes":
                assert world.hpa_is_up_to_date()
        finally:
            end(world)

        eventually(lambda: any(line["system"] == system for line in daemon.lines("recovered", log_start)))
        eventually(lambda: world.hpa_is_up_to_date() and world.limit() == DEFAULT_LIMIT)
        assert daemon.lines("bug") == []
        assert "Traceback" not in daemon.text()


def test_sigterm_stops_the_controller_within_an_interval_although_prometheus_hangs(world, tmp_path):
    with world.controller(tmp_path, "--prometheus-timeout-seconds=600") as daemon:
        world.prometheus.process.pause()
        try:
            daemon.await_ticks(2)
            daemon.process.signal(signal.SIGTERM)
            assert daemon.process.wait(2 * INTERVAL) == 0  # one for the tick, and one for Python to exit
        finally:
            world.prometheus.process.resume()
        events = [line["event"] for line in daemon.lines()]
        assert ("stopping" in events, events[-1]) == (True, "stopped")
        assert daemon.errors.read_text() == ""


def test_sigterm_during_startup_exits_cleanly(world, tmp_path):
    with world.controller(tmp_path, wait=False) as daemon:
        eventually(lambda: handles(daemon.process.pid, signal.SIGTERM), every_seconds=0.002)
        daemon.process.signal(signal.SIGTERM)
        assert daemon.process.wait(10) == 0
        assert daemon.errors.read_text() == ""


def handles(pid, signal_number):
    """Return whether the process has installed a handler for the signal."""
    (caught,) = [line for line in Path(f"/proc/{pid}/status").read_text().splitlines() if line.startswith("SigCgt:")]
    return bool(int(caught.split()[1], 16) >> (signal_number - 1) & 1)


def test_standby_takes_over_when_the_leader_is_killed(world, tmp_path):
    def replica(name):
        flags = ("--leader-election", f"--lease-namespace={world.namespace}", f"--identity={name}")
        return world.controller(tmp_path, *flags, name=name, program=(sys.executable, quick_lease.__file__))

    publishes = 'trimtab_actions_total{actuator="publish",result="done"}'
    try:
        with replica("one") as leader:
            eventually(lambda: leader.metrics()[publishes] >= 1)
            with replica("two") as standby:
                standby.await_ticks(2)
                assert (standby.metrics()["trimtab_leader"], standby.metrics()[publishes]) == (0, 0)
                leader.process.kill()
                epoch, seq = world.fence()
                eventually(lambda: standby.metrics()[publishes] >= 1)
                assert world.fence() == (epoch + 1, seq + 1)
                assert "Traceback" not in leader.text() + standby.text()
    finally:
        world.redis_client.flushall()  # the stored epoch would lock out a controller that runs without an election
