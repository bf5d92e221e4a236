import time

import pytest
from acceptance_world import World
from redis import Redis
from support.eventually import PATIENCE_SECONDS
from support.virtual_redis import VirtualRedis
from twin import STEPS, Twin

from lab.clock import VirtualClock
from lab.cluster.binaries import find_binaries
from lab.prometheus import PrometheusServer
from lab.redis import RedisServer
from trimtab._clock import SYSTEM_CLOCK

HEAD_START_SECONDS = 120
"""How far a world's virtual clock starts ahead of the control plane's.

Kubernetes stamps pods with real time, so this makes each pod older than any warm-up, however slow the machine is.
Recent versions of Prometheus reject samples that are more than 10 minutes ahead.
"""


@pytest.fixture(scope="session")
def prometheus(tmp_path_factory):
    """A real Prometheus that scrapes nothing: each world writes its own samples."""
    folder = tmp_path_factory.mktemp("prometheus")
    with PrometheusServer.start(folder, flags=["--web.enable-remote-write-receiver"]) as server:
        yield server


@pytest.fixture(scope="session")
def _world_redis(tmp_path_factory):
    with VirtualRedis(tmp_path_factory.mktemp("virtual-redis")) as server:
        yield server


@pytest.fixture(scope="session")
def helm_program():
    """The path of helm."""
    found = find_binaries()
    if isinstance(found, str):
        pytest.skip(found)
    if found.helm is None:
        pytest.skip("no helm found; put it on PATH, or unset KUBEBUILDER_ASSETS and run `make cluster`")
    return found.helm


@pytest.fixture
def world(scaling_cluster, namespace, prometheus, _world_redis, tmp_path, monkeypatch):
    """A namespace of this test's own, an empty Redis, and the means to run daemons on them in virtual time."""
    clock = VirtualClock(start=round(time.time()) + HEAD_START_SECONDS)
    _world_redis.follow(clock)
    _world_redis.reset()
    # The daemon caps its Redis socket timeouts, which are in real time, at a fraction of a second.
    monkeypatch.setattr("trimtab_controller.app.REDIS_SHARE", PATIENCE_SECONDS)
    monkeypatch.setattr("trimtab_controller.app.LIMIT_REDIS_SECONDS", PATIENCE_SECONDS)
    # How many Events precede the one that a test looks for depends on when the HPA controller scales.
    monkeypatch.setattr("trimtab_controller.act.events.BURST", 1000.0)
    with Redis(host="127.0.0.1", port=_world_redis.port, decode_responses=True) as redis:
        yield World(scaling_cluster, namespace, tmp_path, redis=redis, prometheus=prometheus, clock=clock)


@pytest.fixture
def realtime_world(scaling_cluster, namespace, prometheus, tmp_path):
    """A world on the system clock, for daemons that run as processes. Only for tests marked `realtime`."""
    with RedisServer.start(tmp_path / "redis") as server, server.client() as redis:
        world = World(scaling_cluster, namespace, tmp_path, redis=redis, prometheus=prometheus, clock=SYSTEM_CLOCK)
        with world.exporter.publishing():
            yield world


@pytest.fixture
def steered(world):
    """The world with a Deployment of two ready pods and a policy on it."""
    world.policy()
    world.deploy()
    return world


@pytest.fixture
def twin(world):
    """A steered HPA and, under the same load, the plain one that it was found with; bounds move each second."""
    world.policy(least=(2, 8), most=(10, 14), memory=None, steps=STEPS)
    return Twin(world)


@pytest.fixture
def daemon(steered):
    """A daemon on it, which ticks when told to."""
    with steered.daemon() as running:
        yield running
