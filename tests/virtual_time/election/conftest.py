import random

import pytest
from support.fake_kube import LeaseStore

from trimtab_common.errors import TimedOut, Unreachable
from trimtab_controller.election.lease import LeaseLeader
from trimtab_controller.election.sharding import ShardingLeader

POLICIES = [f"models/{name}" for name in "abcdefghijkl"]


class LeaseApi:
    """One replica's connection to the Lease.

    Attributes:
        fault: None; `refuse`; `hang`, until the call's deadline; `freeze`, past any deadline, like a paused process;
            or `lose_reply`, where a write is stored but its reply never arrives.
        latency_seconds: how long each request takes to reach the server.
        write_times: when each write was stored.
    """

    def __init__(self, election, clock):
        self._election = election
        self._clock = clock
        self.fault = None
        self.latency_seconds = 0
        self.write_times = []

    def get(self, path, *, deadline):
        self._send(deadline)
        return self._election.get(path)

    def create(self, path, body, *, deadline):
        self._send(deadline)
        self._election.create(path, body)
        self.write_times.append(self._clock.elapsed)
        if self.fault == "lose_reply":
            self._time_out(deadline)

    replace = create

    def _send(self, deadline):
        while self.fault == "freeze":
            self._clock.sleep(1)
        if self.fault == "refuse":
            raise Unreachable("Kubernetes", "connection refused")
        if self.fault == "hang" or self.latency_seconds >= deadline.remaining_seconds():
            self._time_out(deadline)
        self._clock.sleep(self.latency_seconds)

    def _time_out(self, deadline):
        self._clock.sleep(deadline.remaining_seconds())
        raise TimedOut("Kubernetes", "no answer")


class Replica:
    """A running elector with the default timing: retry after 2 s, stop acting after 10 s, take over after 15 s."""

    def __init__(self, kind, name, api, clock):
        self.name = name
        self.api = api
        self.share_change_times = []
        options = {}
        if kind is ShardingLeader:
            options["changed"] = lambda: self.share_change_times.append(clock.elapsed)
        self.leader = kind(api, namespace="models", identity=name, clock=clock, **options)

    def tick(self):
        """Take up the current share as a tick does, and return the fence."""
        self.leader.share(POLICIES)
        return self.leader.fence()

    def policies(self):
        """Return the policies that this replica may act on now."""
        fence = self.leader.fence()
        return {policy for policy in POLICIES if fence and fence.valid() and fence.covers(policy)}


class Election(LeaseStore):
    """A Lease and the replicas that compete for it."""

    def __init__(self, clock):
        super().__init__()
        self._clock = clock
        self.replicas = []
        self.all_policies = set(POLICIES)

    def start(self, kind, name, *, fault=None, latency_seconds=0):
        replica = Replica(kind, name, LeaseApi(self, self._clock), self._clock)
        replica.api.fault = fault
        replica.api.latency_seconds = latency_seconds
        self.replicas.append(replica)
        replica.leader.start()
        self._clock.settle()
        replica.tick()
        return replica

    def run_until(self, elapsed_seconds):
        """Advance the clock, and tick every replica each quarter of a second."""
        while self._clock.elapsed < elapsed_seconds:
            self._clock.advance(min(0.25, elapsed_seconds - self._clock.elapsed))
            for replica in self.replicas:
                replica.tick()
            owned = [policy for replica in self.replicas for policy in replica.policies()]
            assert len(owned) == len(set(owned)), f"two replicas may act on one policy at {self._clock.elapsed} s"


@pytest.fixture
def election(clock, monkeypatch):
    monkeypatch.setattr(random, "uniform", lambda low, high: (low + high) / 2)  # no jitter
    election = Election(clock)
    yield election
    for replica in election.replicas:
        replica.api.fault = None
        replica.leader.stop()


@pytest.fixture(params=[LeaseLeader, ShardingLeader], ids=lambda kind: kind.__name__)
def kind(request):
    return request.param
