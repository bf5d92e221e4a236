"""The queue's limit follows pod readiness between ticks, with a real controller, queue and worker."""

import contextlib
import threading

import pytest
import yaml
from support.daemon import Daemon, trimtab
from support.eventually import PATIENCE_SECONDS, eventually
from support.objects import Paths, deployment
from support.redis_lab import RedisServer

from trimtab import RequestQueue

pytestmark = pytest.mark.integration

KEY = "models/chat"


def policy(**concurrency):
    return {
        "apiVersion": "trimtab/v1",
        "kind": "LoadPolicy",
        "metadata": {"name": "chat", "namespace": "models"},
        "spec": {
            "interval": "5m",
            "instances": {"selector": {"app": "chat"}},
            "signals": {"preset": "fastapi"},
            "routing": {"validFor": "1h"},
            "concurrency": concurrency,
            "scaling": {"scaleTargetRef": {"name": "chat"}},
        },
    }


class World:
    """Two pods, which `answer` or not, and a worker whose requests fail while they do not."""

    def __init__(self, folder, plane, stack, **concurrency):
        self.plane, self.api, self.paths = plane, plane.api(), Paths("models")
        self.api.post(self.paths.deployments, deployment("chat", 2))
        self.redis = stack.enter_context(RedisServer(folder / "redis"))
        self.look = stack.enter_context(self.redis.client(decode_responses=True))
        (folder / "policies").mkdir()
        (folder / "policies" / "chat.yaml").write_text(yaml.safe_dump(policy(**concurrency)))
        self.flags = [
            f"--policies={folder / 'policies'}",
            f"--redis-url={self.redis.url}",
            "--prometheus-url=http://127.0.0.1:1",
            f"--kubeconfig={plane.kubeconfig}",
        ]
        eventually(lambda: self.ready() == 2)
        self.answers = True
        self.daemon = stack.enter_context(Daemon(folder, *self.flags))
        eventually(lambda: self.limit() == 10)

    def pods(self):
        return [pod["metadata"]["name"] for pod in self.api.get(self.paths.pods)["items"]]

    def ready(self):
        conditions = [
            c for p in self.api.get(self.paths.pods)["items"] for c in p.get("status", {}).get("conditions", ())
        ]
        return sum(c["type"] == "Ready" and c["status"] == "True" for c in conditions)

    def limit(self):
        text = self.look.get(f"trimtab:{{{KEY}}}:limit")
        return text and int(text)

    def crash(self):
        self.answers = False
        self._readiness(False)

    def heal(self):
        self.answers = True
        self._readiness(True)

    def _readiness(self, ready):
        for pod in self.pods():
            self.plane.kubelet.set_ready("models", pod, ready)

    def handle(self, _job):
        if not self.answers:
            raise ConnectionError("refused")
        return b"answer"


@pytest.fixture(params=[{}, {"adaptive": True}], ids=["static", "adaptive"])
def world(request, tmp_path, emulator):
    with contextlib.ExitStack() as stack:
        yield World(tmp_path, emulator, stack, **request.param)


@pytest.mark.realtime  # the controller must stop the queue before a job has used up its attempts
def test_queued_requests_are_served_without_dead_letters_once_a_server_is_ready(world):
    stop = threading.Event()
    with RequestQueue(KEY, redis=world.redis.url, backoff_seconds=2.0) as queue:
        worker = threading.Thread(target=queue.work, args=(world.handle,), kwargs={"threads": 4, "stop": stop})
        worker.start()
        try:
            queue.wait(queue.enqueue(b"x"), timeout_seconds=PATIENCE_SECONDS)
            world.crash()
            ids = [queue.enqueue(b"x") for _ in range(100)]
            eventually(lambda: world.limit() == 0)
            tried = queue.inspect().counters.failures
            told = trimtab("status", *world.flags).stdout
            assert "limit    0: no server is ready" in told
            more = queue.enqueue(b"x")
            assert queue.inspect().counters.failures - tried <= 4  # those that had begun
            world.heal()
            assert {queue.wait(name, timeout_seconds=PATIENCE_SECONDS) for name in [*ids, more]} == {b"answer"}
            assert (world.limit(), queue.inspect().dead) == (10, 0)
        finally:
            stop.set()
            worker.join()
    assert any("no server is ready" in str(line) for line in world.daemon.lines())
