"""Policy sharding while replicas join, leave, hang and race, including beside a leader that does not shard."""

import random
from contextlib import suppress

import pytest
from support.fake_kube import LeaseStore

from lab.clock import VirtualClock
from trimtab_common.errors import DependencyError
from trimtab_controller.election import sharding
from trimtab_controller.election.lease import LeaseLeader, Timing
from trimtab_controller.election.shard_table import ShardRow, ShardTable
from trimtab_controller.election.sharding import ShardingLeader

MOST = 4
POLICIES = [f"models/{name}" for name in "abcdefghijkl"]


class Fleet:
    """Replicas that are turned by hand."""

    def __init__(self):
        self.api, self.replicas, self.fences, self.made = LeaseStore(), {}, [], 0
        self.clock = VirtualClock()

    def add(self, kind=ShardingLeader):
        self.made += 1
        options = {"changed": lambda: None} if kind is ShardingLeader else {}
        name = f"trimtab-{self.made}_1_{self.made:x}"
        options |= {"namespace": "models", "identity": name, "timing": Timing(), "clock": self.clock}
        self.replicas[name] = kind(self.api, **options)
        return name

    def beat(self, name):
        """The elector's turn."""
        with suppress(DependencyError):
            self.replicas[name]._compete()

    def tick(self, name):
        """The ticks' turn. A replica may use its right to act as long as it is valid."""
        self.replicas[name].share(POLICIES)
        fence = self.replicas[name].fence()
        if fence and not any(fence.covers is old.covers and old.valid() for _, old in self.fences):
            self.fences.append((name, fence))

    def stop(self, name):
        leader = self.replicas.pop(name)
        leader.stop()
        leader._release()

    def settle(self, rounds=12):
        for _ in range(rounds):
            self.clock.advance(2.0)
            for name in self.replicas:
                self.beat(name)
                self.tick(name)

    def leaders(self, policy):
        """Who may act on it now."""
        return {name for name, fence in self.fences if fence.valid() and fence.covers(policy)}

    def led(self):
        return {policy: self.leaders(policy) for policy in POLICIES}


@pytest.fixture(autouse=True)
def at_once(monkeypatch):
    monkeypatch.setattr(sharding, "CONFLICT_BACKOFF_SECONDS", 0.0)


STEPS = (*["beat"] * 6, *["tick"] * 3, "overtake", "wait", "wait", "add", "kill", "stop", "round")


def turn(fleet, chance):
    """One step of a replica, or a change in the fleet."""
    step, names = chance.choice(STEPS), list(fleet.replicas)
    if step == "wait":
        fleet.clock.advance(chance.choice([0.5, 0.5, 1.0, 1.0, 2.0, 5.0, 16.0]))
    elif step == "add" and len(names) < MOST:
        fleet.add(chance.choice([ShardingLeader, ShardingLeader, ShardingLeader, LeaseLeader]))
    elif step == "round":
        fleet.settle(1)
    elif names:
        name, other = chance.choice(names), chance.choice(names)
        if step == "overtake" and other != name:
            fleet.api.meanwhile = lambda: fleet.beat(other)
        if step in ("beat", "overtake"):
            fleet.beat(name)
            fleet.api.meanwhile = None
        if step == "tick":
            fleet.tick(name)
        if step == "kill":  # it may also be a process that was only paused: its right to act is still looked at
            del fleet.replicas[name]
        if step == "stop":
            fleet.stop(name)


@pytest.mark.slow(except_for=[str(seed) for seed in range(10)])
@pytest.mark.parametrize("seed", range(50))
def test_policy_never_has_two_owners_and_eventually_has_one(seed):
    chance = random.Random(seed)
    fleet = Fleet()
    fleet.add()
    epochs = dict.fromkeys(POLICIES, (0, ""))
    for _ in range(200):
        turn(fleet, chance)
        for policy, leaders in fleet.led().items():
            assert len(leaders) <= 1, (policy, leaders)
            for name in leaders:  # Redis refuses a write with an older epoch than the last one
                epoch = max(fence.epoch for owner, fence in fleet.fences if owner == name and fence.valid())
                before, by = epochs[policy]
                assert epoch > before or (epoch == before and name == by), (policy, name, epoch, epochs[policy])
                epochs[policy] = epoch, name
    fleet.add()
    fleet.settle()
    assert {len(leaders) for leaders in fleet.led().values()} == {1}, fleet.led()


@pytest.fixture
def three():
    """Three replicas that have shared the policies among them."""
    fleet = Fleet()
    for _ in range(3):
        fleet.add()
    fleet.settle()
    return fleet


def test_joining_or_leaving_replica_moves_only_its_own_shard(three):
    before, new = three.led(), three.add()
    three.settle()
    after = three.led()
    assert {policy: leaders for policy, leaders in after.items() if leaders != {new}}.items() <= before.items()
    three.stop(new)
    three.settle(3)
    assert three.led() == before


def test_replica_presumed_dead_does_not_act_before_its_next_tick(three):
    before = three.led()
    (silent,) = before[POLICIES[0]]
    leader = three.replicas.pop(silent)
    three.settle()
    now = three.led()
    assert {silent} not in now.values()
    three.replicas[silent] = leader
    three.beat(silent)
    assert three.led() == now
    three.settle()
    assert three.led() == before


def test_deleted_lease_is_recreated_with_all_members(three):
    before = three.led()
    three.api.lease = None
    three.settle()
    assert three.led() == before


@pytest.mark.parametrize(
    "text", ["", "{", "[]", "{}", '{"a": 1}', '{"a": [1, 2]}', '{"a": [5, 4, 1]}', '{"a": [1, 9, 1]}']
)
def test_malformed_shard_table_is_ignored(text):
    assert ShardTable.read(7, text) is None


def test_shard_table_round_trips():
    shares = ShardTable(7, {"a": ShardRow(1, 7, 3), "b": ShardRow(6, 6, 1)})
    assert ShardTable.read(7, str(shares)) == shares


def test_a_group_goes_to_one_replica_and_moves_no_other_policy():
    fleet = Fleet()
    names = [fleet.add() for _ in range(3)]
    fleet.settle()
    policies = [f"models/{number}" for number in range(40)]
    groups = dict.fromkeys(policies[:10], "GpuPool models/h100")

    def owners(groups):
        shares = {name: fleet.replicas[name].share(policies, groups) for name in names}
        led = {policy: [name for name in names if fleet.replicas[name].fence().covers(policy)] for policy in policies}
        assert led == {policy: [name for name in names if not shares[name][policy]] for policy in policies}
        return [owner for (owner,) in led.values()]

    alone, grouped = owners({}), owners(groups)
    assert len(set(alone[:10])) > 1
    assert len(set(grouped[:10])) == 1
    assert grouped[10:] == alone[10:]


def test_surplus_replicas_stand_by_and_know_the_leader():
    fleet = Fleet()
    names = [fleet.add() for _ in range(3)]
    fleet.settle()
    told = [fleet.replicas[name].share(POLICIES[:1])[POLICIES[0]] for name in names]
    assert told == ["", "", ""]
    told = [set(fleet.replicas[name].share(f"models/{number}" for number in range(50)).values()) for name in names]
    assert told == [{"", *(f"trimtab-{other}" for other in (1, 2, 3) if other != own)} for own in (1, 2, 3)]
