import sys
from pathlib import Path

import pytest
from support.eventually import PATIENCE_SECONDS

sys.path.insert(0, str(Path(__file__).parent.parent / "clients"))

from support.redis_lab import oldest_redis
from support.scripted_api import ScriptedApi, fake_client
from support.virtual_redis import VirtualRedis

from trimtab_common.kubernetes.client import KubeApi
from trimtab_common.settings import Settings
from trimtab_controller.clients.redis import connect


@pytest.fixture(scope="session")
def redis_port(tmp_path_factory):
    """A Redis whose clock stands still, so that no key expires and every TTL is exact."""
    with VirtualRedis(tmp_path_factory.mktemp("redis"), program=oldest_redis()) as server:
        yield server.port


@pytest.fixture
def redis_settings(redis_port):
    return Settings(redis_url=f"redis://127.0.0.1:{redis_port}/0", redis_timeout_seconds=PATIENCE_SECONDS)


@pytest.fixture
def redis(redis_settings):
    client = connect(redis_settings)
    client.flushall()
    yield client
    client.close()


@pytest.fixture
def api(clock):
    server = ScriptedApi(clock)
    yield server
    server.close()


@pytest.fixture
def kube(api):
    client = KubeApi(fake_client(api.url), timeout_seconds=PATIENCE_SECONDS)
    yield client
    client.close()
