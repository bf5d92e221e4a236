"""Three controllers shard the policies and are killed in turn. Redis records who wrote, and with which epoch.

`SHARES_KILLS=50` kills so many, with the Lease as users have it, and prints how long their policies waited.
"""

import contextlib
import os
import random
import sys
import threading
import time
from collections import defaultdict
from functools import partial
from statistics import median

import pytest
import redis
import yaml
from acceptance_world import SIGNALS
from support import quick_lease
from support.daemon import PROGRAM, Daemon
from support.eventually import eventually

from trimtab.contract import Keys

KILLS = int(os.environ.get("SHARES_KILLS", "0"))
POLICIES = 30
INTERVAL = 1.0 if not KILLS else 15.0


class Witness:
    """Records each accepted write to a policy's keys from Redis MONITOR, with its time, user and epoch."""

    def __init__(self, client, namespace):
        self.writes = defaultdict(list)
        self._mine = f"trimtab:{{{namespace}/"
        self._look, self._users, self._asks = client, {}, None
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._follow, daemon=True)
        self._thread.start()

    def stop(self):
        self._stopped.set()
        self._look.ping()  # one more command, so that the monitor wakes
        self._thread.join()

    def _follow(self):
        with self._look.monitor() as monitor:
            while not self._stopped.is_set():
                told = monitor.next_command()
                words = told["command"].split(" ")
                if told["client_type"] != "lua":
                    place = f"{told['client_address']}:{told['client_port']}"
                    publishes = words[0].upper() == "EVALSHA" and words[3].startswith(self._mine)
                    self._asks = (words[3], place) if publishes and words[3].endswith(":ranking") else None
                elif self._asks and words[0] == "HSET" and words[2] == "epoch":
                    (key, place), self._asks = self._asks, None
                    self.writes[key.partition("}")[0]].append((time.monotonic(), self._user(place), int(words[3])))

    def _user(self, place):
        if place not in self._users:
            self._users |= {client["addr"]: client["user"] for client in self._look.client_list()}
        return self._users.get(place, place)

    def last(self):
        """By policy, who wrote it last."""
        return {policy: writes[-1][1] for policy, writes in self.writes.items()}


def write_policies(world):
    for number in range(POLICIES):
        spec = {
            "interval": f"{INTERVAL:g}s",
            "instances": {"selector": {"namespace": world.namespace, "service": "web"}},
            "signals": SIGNALS,
            "routing": {},
        }
        metadata = {"name": f"p{number}", "namespace": world.namespace}
        document = {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": metadata, "spec": spec}
        (world.policies / f"p{number}.yaml").write_text(yaml.safe_dump(document))


class Fleet:
    """Daemons, each with a Redis user of its own."""

    def __init__(self, world):
        self.world, self.daemons, self.started = world, {}, 0
        write_policies(world)

    def start(self, name):
        """One more, or one again."""
        self.started += 1
        self.world.redis.execute_command("ACL", "SETUSER", name, "on", "nopass", "~*", "&*", "+@all")
        url = self.world.settings().redis_url.replace("//", f"//{name}:any@")
        flags = [flag for flag in self.world.flags() if not flag.startswith("--redis-url")]
        flags += [f"--redis-url={url}", "--shares", f"--lease-namespace={self.world.namespace}", f"--identity={name}"]
        program = PROGRAM if KILLS else (sys.executable, quick_lease.__file__)
        self.daemons[name] = Daemon(self.world.folder, *flags, name=f"{name}-{self.started}", program=program)

        return self.daemons[name]


@pytest.fixture
def fleet(realtime_world):
    realtime_world.deploy()
    made = Fleet(realtime_world)
    yield made
    for daemon in made.daemons.values():
        daemon.process.kill()


@pytest.fixture
def witness(realtime_world):
    world = realtime_world
    url = world.settings().redis_url
    made = Witness(redis.Redis.from_url(url, decode_responses=True, socket_timeout=None), world.namespace)
    yield made
    made.stop()


def shared(witness):
    """Whether all three act, on all policies between them."""
    return len(witness.writes) == POLICIES and len(set(witness.last().values())) == 3


def assert_one_writer(witness):
    """Each policy has had one writer at a time: never two with the same epoch, and never an older epoch again."""
    for policy, writes in witness.writes.items():
        epochs = [epoch for _, _, epoch in writes]
        assert epochs == sorted(epochs), f"{policy}: a late write was taken"
        assert len(set(epochs)) == len({(epoch, writer) for _, writer, epoch in writes}), policy


@pytest.mark.realtime
@pytest.mark.timeout(600 + 60 * KILLS)
def test_each_policy_has_exactly_one_owner_while_controllers_are_killed(fleet, witness):
    chance, waits = random.Random(1), []
    for number in range(3):
        fleet.start(f"trimtab-{number}")
    for number in range(KILLS or 2):
        eventually(lambda: shared(witness))
        before = witness.last()
        victim, paused = chance.choice(sorted(set(before.values()))), number % 5 == 1
        process = fleet.daemons[victim].process
        process.pause() if paused else process.kill()
        killed = time.monotonic()
        orphans = [policy for policy, writer in before.items() if writer == victim]
        taken = eventually(partial(taken_over, witness, orphans, killed, victim))
        waits += [write[0] - killed for write in taken]
        if paused:  # it wakes as if nothing had happened
            process.resume()
        else:
            fleet.start(victim)
    eventually(lambda: shared(witness))
    assert_one_writer(witness)
    if KILLS:
        takeover = f"after {median(waits):.1f} s, at most {max(waits):.1f} s"
        told = f"{KILLS} losses: {len(waits)} policies were taken over, {takeover}"
        sys.stdout.write(f"\n{told}; {sum(map(len, witness.writes.values()))} writes, each by the one that led\n")


def taken_over(witness, policies, instant, victim):
    """The first write of each by another one; empty until all are there."""
    found = [next((w for w in witness.writes[p] if w[0] > instant and w[1] != victim), None) for p in policies]
    return [] if None in found else found


class SteppedFleet(contextlib.ExitStack):
    """Controllers that tick in turn in virtual time. `writes` has the format of `Witness.writes`."""

    def __init__(self, world):
        super().__init__()
        self.world = world
        self.apps = {}
        self.writes = defaultdict(list)
        self._fences = {}
        write_policies(world)

    def start(self, name, **role):
        app = self.enter_context(self.world.daemon(identity=name, **role)).app
        app.loop.leader.start()
        self.world.clock.settle()
        self.apps[name] = app

    def stop(self, name):
        self.apps.pop(name).loop.leader.stop()

    def run(self, seconds):
        """Tick every daemon once a second, and return who wrote which policies in the last second."""
        for _ in range(seconds):
            self.world.clock.advance(INTERVAL)
            self.world.exporter.publish()
            written = {name: self._tick(name) for name in self.apps}
        return {name: policies for name, policies in written.items() if policies}

    def _tick(self, name):
        self.apps[name].tick()
        policies = [self.world.key(f"p{number}") for number in range(POLICIES)]
        pipeline = self.world.redis.pipeline()
        for policy in policies:
            pipeline.hmget(Keys(policy).fence, "epoch", "seq")
        written = []
        for policy, fence in zip(policies, pipeline.execute(), strict=True):
            if fence != self._fences.get(policy, [None, None]):
                self._fences[policy] = fence
                self.writes[policy].append((self.world.clock.monotonic(), name, int(fence[0])))
                written.append(policy)
        return written


HANDOVER_SECONDS = 8
"""Three renewals of the Lease, and less than its duration: no replica may have to wait for it to expire."""


@pytest.mark.skipif(KILLS > 0, reason="only daemons that are killed are looked at")
def test_a_rolling_upgrade_from_one_leader_and_back_never_has_two_writers(world):
    world.deploy()
    writers = []
    with SteppedFleet(world) as fleet:
        for number, role in enumerate(["leader_election"] * 2 + ["shares"] * 2 + ["leader_election"] * 2):
            fleet.start(f"trimtab-{number}", **{role: True})
            if number >= 2:
                fleet.run(1)  # the new replica runs beside both old ones
                fleet.stop(f"trimtab-{number - 2}")
            written = fleet.run(HANDOVER_SECONDS)
            assert sum(map(len, written.values())) == POLICIES
            writers.append(set(written))
    assert writers[3] == {"trimtab-2", "trimtab-3"}
    assert writers[5] in ({"trimtab-4"}, {"trimtab-5"})
    assert_one_writer(fleet)
