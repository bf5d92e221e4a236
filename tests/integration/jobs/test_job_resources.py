"""The files, threads and connections of `serve --jobs`."""

import os
import signal
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest
import requests
from redis import Redis
from support.eventually import PATIENCE_SECONDS, eventually
from support.job_server import JobClient, JobServer

from lab.serve import TRIMTAB, Serve
from trimtab_common.state_dir import private_redis_url


def start_waiting(stack, gateway, location):
    connection = stack.enter_context(closing(HTTPConnection("127.0.0.1", gateway.port, timeout=PATIENCE_SECONDS)))
    connection.request("GET", f"{location}/result", headers={"Prefer": "wait=300"})
    return connection


@pytest.mark.parametrize(("limits", "statuses"), [("256:", {200}), ("768:768", {200, 409, 503})], ids=["soft", "hard"])
def test_a_job_runs_once_despite_sighup_and_more_waiters_than_the_limit_allows(
    stack, server, tmp_path, limits, statuses
):
    command = ["prlimit", f"--nofile={limits}", *TRIMTAB]
    flags = ["--jobs", f"--state-dir={tmp_path / 'state'}"]
    gateway = stack.enter_context(Serve(tmp_path / "log", server.url, *flags, trimtab=command))
    stack.callback(server.gate.set)
    location = JobClient(gateway.url).submit("/hold")
    pid = gateway.child_pid("trimtab_gateway.jobs")
    waiting = [start_waiting(stack, gateway, location) for _ in range(300)]
    eventually(lambda: len(list(Path(f"/proc/{pid}/fd").iterdir())) > (300 if statuses == {200} else 192))
    os.kill(pid, signal.SIGHUP)
    server.gate.set()
    assert {200} <= {connection.getresponse().status for connection in waiting} <= statuses
    assert (len(server.requests), gateway.child_pid("trimtab_gateway.jobs")) == (1, pid)


def test_removed_services_free_their_threads_and_connections_and_can_return(serve, server, stack, tmp_path):
    def has_only_the_first_queues():
        """Each served queue has a subscription. These are the home queue's and the remaining service's."""
        return len(redis.pubsub_channels("*:http_jobs:cancelled")) == 2

    def list_services(lines):
        (tmp_path / "new").write_text("\n".join(lines))
        (tmp_path / "new").replace(urls)

    def count_threads():
        return len(list(Path(f"/proc/{client.gateway.child_pid('trimtab_gateway.jobs')}/task").iterdir()))

    urls = tmp_path / "urls"
    lines = [f"kept={server.url}", *(f"app{number}={stack.enter_context(JobServer()).url}" for number in range(10))]
    list_services(lines)
    client = serve(f"--url-file={urls}")
    redis = stack.enter_context(Redis.from_url(private_redis_url(tmp_path / "state")))
    eventually(lambda: client.call("POST", "/services/app0/predict").ok)
    job = client.submit("/services/app0/predict", data=b"stored")
    assert client.wait(job)["service"] == "serve/app0"
    eventually(lambda: len(redis.pubsub_channels("*:http_jobs:cancelled")) == 12)

    list_services(lines[:1])
    eventually(has_only_the_first_queues)
    eventually(lambda: count_threads() < 25 and len(redis.client_list()) < 35)
    assert client.result(job).content == b"stored"

    list_services(lines[:2])
    eventually(lambda: client.call("POST", "/services/app0/predict").ok)
    assert client.wait(client.submit("/services/app0/predict"))["status"] == "succeeded"

    client.gateway.process.stop()
    list_services(lines[:1])
    client = serve(f"--url-file={urls}")
    redis = stack.enter_context(Redis.from_url(private_redis_url(tmp_path / "state")))
    assert client.result(job).content == b"stored"
    eventually(has_only_the_first_queues)
    eventually(lambda: count_threads() < 25 and len(redis.client_list()) < 35)


def test_every_job_that_is_accepted_fits_into_envoys_limits_on_headers(serve, server):
    gateway = serve(server.url)
    many = [{f"x-{number}": "a" for number in range(count)} for count in range(78, 92)]
    large = [{"x-long": "a" * size} for size in range(56_000, 60_000, 250)]
    outcomes = set()
    for headers in many + large:
        headers |= {"Prefer": "respond-async, wait=60"}
        response = requests.post(f"{gateway.url}/predict", json={}, headers=headers, timeout=PATIENCE_SECONDS)
        outcomes.add(response.json()["status"] if response.ok else response.status_code)
    assert outcomes == {"succeeded", 431}
