"""Leader election and sharding with real threads, in virtual time. Times are seconds since the test began."""

import datetime as dt
import random

import pytest

from lab.clock import START
from trimtab_controller.election.lease import EPOCH_ZERO, LeaseLeader, micro_time
from trimtab_controller.election.sharding import ShardingLeader

INSTANT = 2**-10
"""A step that is exact in floating point, and shorter than anything that an elector measures."""
FIRST_EPOCH = int(START) - EPOCH_ZERO


def test_the_holder_renews_every_two_seconds_and_keeps_its_fence(election, kind):
    replica = election.start(kind, "a")
    fence = replica.tick()
    election.run_until(60)
    assert fence.valid()
    assert replica.api.write_times == list(range(0, 61, 2))
    spec = election.lease["spec"]
    assert (spec["acquireTime"], spec["renewTime"]) == ("2027-01-15T08:00:00.000000Z", "2027-01-15T08:01:00.000000Z")
    assert (spec["leaseTransitions"], spec["leaseDurationSeconds"]) == (fence.epoch, 15)


@pytest.mark.parametrize(("pick", "seconds"), [(min, 1.6), (max, 2.4)])
def test_the_renewal_interval_has_twenty_percent_jitter(election, kind, monkeypatch, pick, seconds):
    monkeypatch.setattr(random, "uniform", pick)
    replica = election.start(kind, "a")
    election.run_until(3)
    assert replica.api.write_times == pytest.approx([0, seconds])


@pytest.mark.parametrize("fault", ["refuse", "hang", "freeze", "lose_reply"])
def test_the_right_to_act_ends_exactly_ten_seconds_after_the_last_renewal(election, kind, fault):
    replica = election.start(kind, "a")
    fence = replica.tick()
    election.run_until(5)
    replica.api.fault = fault
    election.run_until(14 - INSTANT)
    assert fence.valid()
    election.run_until(14)
    assert not fence.valid()
    assert replica.tick() is None


def test_the_right_to_act_counts_from_the_request_and_not_from_its_reply(election, kind):
    replica = election.start(kind, "a")
    fence = replica.tick()
    replica.api.latency_seconds = 1.5
    election.run_until(5)
    assert replica.api.write_times == [0, 5]
    replica.api.fault = "refuse"
    election.run_until(12 - INSTANT)
    assert fence.valid()
    election.run_until(12)
    assert not fence.valid()


def test_a_hung_renewal_is_abandoned_after_four_seconds_and_retried_in_time(election, kind):
    replica = election.start(kind, "a")
    fence = replica.tick()
    replica.api.fault = "hang"
    election.run_until(3)
    replica.api.fault = None
    election.run_until(10)
    assert replica.api.write_times == [0, 8, 10]
    assert fence.valid()


@pytest.mark.parametrize(("fault", "reason"), [("refuse", "connection refused"), ("hang", "no answer")])
def test_an_api_outage_is_reported_and_the_first_retry_after_it_restores_the_lead(election, kind, fault, reason):
    replica = election.start(kind, "a")
    replica.api.fault = fault
    election.run_until(31)
    assert replica.leader.status() == f"cannot reach the Lease: Kubernetes: {reason}"
    replica.api.fault = None
    election.run_until(32 - INSTANT)
    assert replica.policies() == set()
    election.run_until(32)
    assert replica.policies() == election.all_policies


def test_a_malformed_lease_is_reported_and_does_not_end_the_elector(election, kind):
    election.store({"metadata": {}, "spec": {"leaseTransitions": "many"}})
    replica = election.start(kind, "a")
    assert replica.leader.status().startswith("cannot read the Lease: ValueError")
    election.lease = None
    election.run_until(6)
    assert replica.policies() == election.all_policies


@pytest.mark.parametrize("step_seconds", [-3600, 3600])
def test_a_wall_clock_step_neither_ends_nor_extends_the_right_to_act(election, kind, clock, step_seconds):
    replica = election.start(kind, "a")
    replica.api.fault = "refuse"
    clock.step_wall_clock(step_seconds)
    election.run_until(10 - INSTANT)
    assert replica.policies() == election.all_policies
    election.run_until(10)
    assert replica.policies() == set()


def test_a_standby_never_writes_while_the_holder_renews(election, kind, clock):
    holder = election.start(LeaseLeader, "a")
    election.run_until(1)
    standby = election.start(kind, "b")
    clock.step_wall_clock(3600)
    election.run_until(60)
    assert (standby.api.write_times, standby.tick(), standby.leader.status()) == ([], None, "waits, a leads")
    assert holder.leader.status() == f"leads as a, epoch {FIRST_EPOCH}"


@pytest.mark.parametrize(("duration_seconds", "takeover_time"), [(14, 14), (15, 16), (40, 40)])
def test_a_dead_holder_is_replaced_at_the_first_retry_after_its_lease_duration(
    election, kind, duration_seconds, takeover_time
):
    spec = {"holderIdentity": "dead", "leaseTransitions": 5, "leaseDurationSeconds": duration_seconds}
    election.store({"metadata": {}, "spec": spec})
    replica = election.start(kind, "b")
    election.run_until(takeover_time - INSTANT)
    assert (replica.tick(), replica.leader.status()) == (None, "waits, dead leads")
    election.run_until(takeover_time)
    assert replica.tick().epoch == 6


@pytest.mark.parametrize("fault", ["refuse", "hang", "freeze"])
def test_a_partitioned_replica_is_replaced_after_the_lease_duration_with_a_higher_epoch(election, kind, fault):
    first = election.start(kind, "a")
    election.run_until(1)
    second = election.start(kind, "b")
    election.run_until(10)
    old_fence = first.tick()
    first.api.fault = fault
    # The last renewal, at 10 s, is seen at 11 s. The first retry 15 s or more after that is at 27 s.
    election.run_until(27 - INSTANT)
    assert second.policies() < election.all_policies
    election.run_until(27)
    assert second.policies() == election.all_policies
    assert second.tick().epoch == old_fence.epoch + 1
    first.api.fault = None
    election.run_until(60)
    assert not old_fence.valid()
    assert first.policies() | second.policies() == election.all_policies


def test_stop_releases_the_lease_and_another_replica_takes_over_at_its_next_retry(election, kind, clock):
    first = election.start(kind, "a")
    election.run_until(1)
    second = election.start(kind, "b")
    election.run_until(10.5)
    fence = first.tick()
    first.leader.stop()
    assert (clock.elapsed, first.api.write_times[-1]) == (10.5, 10.5)
    assert (fence.valid(), first.tick(), first.leader.status()) == (False, None, "stopped")
    election.run_until(11)
    assert second.policies() == election.all_policies
    assert second.tick().epoch == fence.epoch + 1


@pytest.mark.parametrize(("fault", "seconds"), [("refuse", 0), ("hang", 4), ("freeze", 10)])
def test_stop_takes_a_bounded_time_when_the_api_is_down(election, kind, clock, fault, seconds):
    replica = election.start(kind, "a")
    replica.api.fault = fault
    replica.leader.stop()
    assert (clock.elapsed, replica.tick()) == (seconds, None)


def test_a_holder_stops_acting_at_its_next_renewal_when_another_replica_has_taken_the_lease(election, kind):
    replica = election.start(kind, "a")
    fence = replica.tick()
    election.lease["spec"].update(holderIdentity="other", leaseTransitions=fence.epoch + 1)
    election.store(election.lease)
    election.run_until(2)
    assert (fence.valid(), replica.leader.status()) == (False, "waits, other leads")
    replica.leader.stop()
    assert election.lease["spec"]["holderIdentity"] == "other"


def test_of_two_replicas_that_create_the_lease_at_once_only_the_first_leads(election):
    first, second = (election.start(LeaseLeader, name, latency_seconds=1) for name in "ab")
    election.run_until(2)
    assert first.policies() == election.all_policies
    assert second.leader.status() == "waits, another replica was faster"


def test_a_lease_that_is_created_again_starts_above_the_epoch_of_the_deleted_one(election):
    replica = election.start(LeaseLeader, "a")
    assert replica.tick().epoch == FIRST_EPOCH < 2**31
    election.run_until(9)
    election.lease = None
    election.run_until(10)
    assert replica.tick().epoch == FIRST_EPOCH + 10


def test_a_new_shard_acts_only_after_the_previous_owner_has_acknowledged_it(election):
    first = election.start(ShardingLeader, "a")
    election.run_until(1)
    second = election.start(ShardingLeader, "b")
    # The first replica sees the second at 2 s and acknowledges it at 4 s, which the second reads at 5 s.
    election.run_until(2 - INSTANT)
    assert first.policies() == election.all_policies
    election.run_until(5 - INSTANT)
    assert second.policies() == set()
    election.run_until(5)
    assert set() < second.policies() == election.all_policies - first.policies()
    election.run_until(60)
    assert (first.share_change_times, second.share_change_times) == ([0, 2, 4], [1, 5])


def test_a_shard_waits_four_seconds_at_start_for_an_api_that_does_not_answer(election, clock):
    replica = election.start(ShardingLeader, "a", fault="freeze")
    assert (clock.elapsed, replica.tick()) == (4, None)


def test_a_shard_that_loses_a_write_conflict_retries_without_waiting_for_the_next_renewal(election):
    first = election.start(ShardingLeader, "a")
    first.api.latency_seconds = 0.5
    election.run_until(2.75)
    election.start(ShardingLeader, "b")  # between the first replica's read and its write
    election.run_until(4.25)
    assert first.api.write_times == pytest.approx([0, 4.05])


@pytest.mark.slow(except_for=["0-leaders", "0-mixed", "0-shards"])
@pytest.mark.parametrize("kinds", ["LLL", "SSS", "LSS"], ids=["leaders", "shards", "mixed"])
@pytest.mark.parametrize("seed", range(5))
def test_two_replicas_never_act_on_one_policy_under_random_faults(election, clock, kinds, seed):
    rng = random.Random(seed)
    for name, letter in zip("abc", kinds, strict=True):
        election.start(LeaseLeader if letter == "L" else ShardingLeader, name)
    for _ in range(25):
        api = rng.choice(election.replicas).api
        api.fault = rng.choice([None, None, "refuse", "hang", "freeze", "lose_reply"])
        api.latency_seconds = rng.choice([0, 0, 0.25, 1.5])
        election.run_until(clock.elapsed + rng.choice([0.5, 3, 11, 17]))  # checks for overlap at each tick
    for replica in election.replicas:
        replica.api.fault = None
        replica.api.latency_seconds = 0
    election.run_until(clock.elapsed + 30)
    assert set().union(*(replica.policies() for replica in election.replicas)) == election.all_policies


def test_lease_timestamps_have_microsecond_precision():
    assert micro_time(dt.datetime(2026, 1, 2, 3, 4, 5, 0, tzinfo=dt.UTC)) == "2026-01-02T03:04:05.000000Z"
