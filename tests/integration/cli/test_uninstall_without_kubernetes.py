"""`trimtab uninstall` without Kubernetes, where only Redis shows whether a controller is still running."""

import time

import pytest
from support.redis_lab import RedisServer

from trimtab.contract import Keys, ranking_document

pytestmark = pytest.mark.integration
KEYS = Keys("models/m")


def test_uninstall_keeps_the_keys_while_a_controller_is_running(command, tmp_path):
    with RedisServer(tmp_path) as server, server.client() as redis:

        def uninstall(age):
            numbers = {"seq": 1, "published_at": time.time() - age, "valid_for": 900.0, "limit": None, "panic": False}
            redis.mset({KEYS.fence: "0", KEYS.ranking: ranking_document(policy="models/m", endpoints=(), **numbers)})
            return command("uninstall", "models", "--kubernetes=off", f"--redis-url={server.url}")

        done = uninstall(age=5.0)
        assert (done.returncode, "Trimtab still runs" in done.stderr, redis.exists(KEYS.ranking)) == (2, True, 1)
        done = uninstall(age=300.0)
        assert (done.returncode, "HPAs and ScaledObjects are skipped" in done.stderr) == (0, True)
        assert redis.exists(KEYS.ranking) == 0
