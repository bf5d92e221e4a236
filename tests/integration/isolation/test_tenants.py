"""A hostile tenant causes no missed ticks or changes for other tenants, and leaves no state behind."""

import gc
import json
import types
from random import Random

import pytest
from support.fuzz.cluster import FakeKubeApi
from support.fuzz.policies import build_policy
from support.fuzz.prometheus import FakePrometheus
from support.fuzz.run import INTERVAL_SECONDS, START
from support.fuzz.tenants import build_controller, run_ticks
from support.redis_lab import RedisServer
from support.socket_timeouts import SocketTimeouts

pytestmark = pytest.mark.integration

STAYS, GOES = "models/stays", "models/goes"
NOT_STATE = (types.ModuleType, type, types.FunctionType, types.MethodType, types.CodeType)


@pytest.fixture
def policies(tmp_path):
    folder = tmp_path / "policies"
    folder.mkdir()
    return folder


@pytest.fixture
def redis(tmp_path, clock, monkeypatch):
    with RedisServer(tmp_path / "redis") as server:
        SocketTimeouts(clock, monkeypatch)  # so that no Redis command times out on a slow machine
        yield server


def test_hostile_tenant_does_not_affect_the_others(policies, redis):
    with redis.client() as client:
        run_ticks(policies, client, redis.url, ticks=60)  # raises if another tenant is affected


def policy(key):
    name = key.partition("/")[2]
    scaling = {"scaleTargetRef": {"name": name}, "minReplicas": 3, "demand": {}}
    return build_policy(key, scaling=scaling, concurrency={"queue": name, "adaptive": True})


def texts(root, but):
    """Every text that can be reached from an object, not by way of another."""
    seen, left = {id(root), id(but)}, [root]
    while left:
        thing = left.pop()
        if isinstance(thing, str):
            yield thing
        keys = tuple(thing) if isinstance(thing, dict) else ()  # the collector passes them over where all are texts
        for part in (*keys, *gc.get_referents(thing)):
            if id(part) not in seen and not isinstance(part, NOT_STATE):
                seen.add(id(part))
                left.append(part)


def test_removed_policy_leaves_no_state(policies, redis):
    """Else a team that names its policies anew each minute would fill the memory."""
    teams = {STAYS: 0, GOES: 1}
    cluster, says = FakeKubeApi(Random(1), teams, frozenset()), FakePrometheus(1, teams, frozenset())
    for key in teams:
        (policies / f"{key.partition('/')[2]}.yaml").write_text(json.dumps(policy(key)))
    with build_controller(policies, redis.url, cluster, says) as app:

        def tick(number):
            cluster.begin_tick()
            app.loop.now = lambda: START + number * INTERVAL_SECONDS
            app._ticked_at.clear()
            app.tick()
            app.turn()
            parts = (app.loop, app.limits, app.metrics)
            return {key for key in teams if any(key in text for part in parts for text in texts(part, but=cluster))}

        assert [tick(number) for number in range(3)][-1] == {STAYS, GOES}
        (policies / "goes.yaml").unlink()
        assert [tick(number) for number in range(3, 6)][-1] == {STAYS}
