"""The examples of the guides to two gateways and to the workers of a list. Only addresses and tasks are replaced."""

import os
import shlex
import signal
import sys

import pytest
from support.eventually import PATIENCE_SECONDS, eventually
from support.job_server import JobClient
from support.pages import ROOT, shown

from lab.manual import BLOCK
from lab.process import Process
from lab.redis import RedisServer
from lab.serve import Serve

pytestmark = pytest.mark.real_start


def test_the_second_gateway_has_the_jobs_and_takes_the_requests_of_the_first(stack, server, tmp_path):
    redis = stack.enter_context(RedisServer.start(tmp_path / "redis", persistent=True))
    (command,) = shown("docs/two-gateways.md")
    command = command.replace("http://gpu1:8000 http://gpu2:8000", server.url).partition("--listen")[0]
    _trimtab, _serve, *arguments = shlex.split(command.replace("redis://redis1:6379/0", redis.url))
    first, second = (stack.enter_context(Serve(tmp_path / f"{name}.log", *arguments)) for name in "ab")
    location = JobClient(first.url).submit(json={"text": "a job"})
    survivor = JobClient(second.url)
    assert survivor.result(location).json() == {"text": "a job"}

    first.process.kill()

    assert survivor.result(location).json() == {"text": "a job"}
    assert survivor.call("POST", "/predict", json={"text": "a request"}).json() == {"text": "a request"}


@pytest.mark.parametrize("has_backlog", [True, False], ids=["busy", "idle"])
def test_the_hand_written_worker_finishes_its_task_on_sigterm_and_takes_no_other(stack, tmp_path, has_backlog):
    source = next(
        text for language, text in BLOCK.findall((ROOT / "docs/scale-workers.md").read_text()) if language == "python"
    )
    task = 'broker.rpush("started", item[1]); broker.blpop("permits"); broker.rpush("done", item[1])'
    command = [sys.executable, "-c", source.replace("time.sleep(0.5)", task)]
    redis = stack.enter_context(RedisServer.start(tmp_path / "redis"))
    client = stack.enter_context(redis.client())
    client.rpush("tasks", "first")
    environment = {**os.environ, "REDIS_URL": redis.url}
    worker = stack.enter_context(Process.start("the worker", command, log=tmp_path / "worker.log", env=environment))
    eventually(lambda: client.exists("started"))

    if has_backlog:
        client.rpush("tasks", "second")
        worker.signal(signal.SIGTERM)
        client.rpush("permits", 1, 2)
    else:
        client.rpush("permits", 1)
        eventually(lambda: client.exists("done"))
        worker.signal(signal.SIGTERM)

    assert worker.wait(PATIENCE_SECONDS) == 0
    assert client.lrange("done", 0, -1) == ["first"]
    assert client.lrange("tasks", 0, -1) == (["second"] if has_backlog else [])
