"""The examples of the guides to two gateways and to the workers of a list. Only the addresses are replaced."""

import os
import re
import shlex
import sys

import requests
from support.eventually import PATIENCE_SECONDS, eventually
from support.job_server import JobClient
from support.pages import ROOT, shown

from lab.manual import BLOCK
from lab.ports import free_port
from lab.process import Process, tcp_ready
from lab.redis import RedisServer
from lab.serve import Serve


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


def test_the_worker_takes_a_task_and_reports_what_its_policy_reads(stack, tmp_path):
    (_, source), (_, policy) = BLOCK.findall((ROOT / "docs/scale-workers.md").read_text())
    redis = stack.enter_context(RedisServer.start(tmp_path / "redis"))
    port = free_port()
    source = source.replace("start_http_server(8000)", f"start_http_server({port}, '127.0.0.1')")
    environment = {**os.environ, "REDIS_URL": redis.url}
    command = [sys.executable, "-c", source]
    ready = tcp_ready("127.0.0.1", port)
    stack.enter_context(Process.start("the worker", command, log=tmp_path / "worker.log", env=environment, ready=ready))

    def read_metrics():
        return requests.get(f"http://127.0.0.1:{port}/metrics", timeout=PATIENCE_SECONDS).text

    with redis.client() as client:
        client.rpush(re.search(r"list: (\w+)", policy)[1], "a task")
    eventually(lambda: "task_seconds_count 1.0" in read_metrics())
    names = set(re.findall(r"(\w+)\{\$selector\}", policy))
    assert names
    assert names <= set(re.findall(r"^\w+", read_metrics(), re.MULTILINE))
