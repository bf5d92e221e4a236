"""Both dashboards show the figures of `trimtab queue`, rendered in Chromium from a real Redis."""

import re
import shlex
import sys
from contextlib import ExitStack

import pytest
import requests
from support.browser import shown, text_of
from support.daemon import trimtab
from support.eventually import eventually
from support.job_server import JobClient, JobServer, jsonl
from support.redis_lab import RedisServer

from lab.ports import free_port
from lab.process import Process, http_ready
from lab.serve import Serve
from trimtab import RequestQueue

pytestmark = pytest.mark.integration

POLICY = """apiVersion: trimtab/v1
kind: LoadPolicy
metadata: {name: images, namespace: models}
spec:
  instances: {selector: {app: images}, endpoint: "http://{key}:8000"}
  signals: {preset: fastapi}
  concurrency: {queue: renders}
"""


def queue_row(url, folder):
    page, console = shown(url, folder, virtual_ms=1500)
    assert console == []
    panel = re.search(r"Job queues</h2>(.*?)</section>", page)[1]
    return [text_of(cell) for cell in re.findall(r"<td.*?</td>", panel)] or text_of(panel)


def test_controller_shows_a_policys_queue_and_says_when_redis_is_down(tmp_path):
    (tmp_path / "policies").mkdir()
    (tmp_path / "policies/images.yaml").write_text(POLICY)
    url = f"http://127.0.0.1:{free_port()}"
    with ExitStack() as stack:
        redis = stack.enter_context(RedisServer(tmp_path / "redis"))
        flags = [f"--policies={tmp_path / 'policies'}", f"--redis-url={redis.url}", f"--listen={url[7:]}"]
        flags += ["--kubernetes=off", f"--prometheus-url=http://127.0.0.1:{free_port()}"]
        command = [sys.executable, "-m", "controller", "run", *flags]
        stack.enter_context(
            Process.start("controller", command, log=tmp_path / "log", ready=http_ready(f"{url}/healthz"))
        )
        eventually(lambda: "instances" in requests.get(f"{url}/services/models/images", timeout=60).json())
        with RequestQueue("models/images", redis.url, name="renders", lease_seconds=600) as queue:
            queue.enqueue_many([b"x"] * 202)
            dead, _running = queue.take(2)
            queue.fail(dead, retry=False)
            row = queue_row(f"{url}/#/models/images", tmp_path / "browser")
        assert row == ["renders", "200", "1", "unknown", "unknown", "1"]
        redis.kill()
        assert "cannot be read" in queue_row(f"{url}/#/models/images", tmp_path / "browser")


def test_gateway_shows_its_jobs(tmp_path):
    with JobServer() as server, Serve(tmp_path / "log", server.url, "--jobs", f"--state-dir={tmp_path}") as gateway:
        JobClient(gateway.url).submit("/hold")

        def is_running():
            jobs = requests.get(f"{gateway.url}/trimtab/services", timeout=60).json()["jobs"]
            return jobs and any(queue["running"] for queue in jobs["queues"])

        eventually(is_running)
        row = queue_row(f"{gateway.url}/trimtab/", tmp_path / "browser")
        server.gate.set()
    assert row[1:] == ["0", "1", "unknown", "unknown", "0"]


def test_gateway_shows_the_backlog_batches_and_a_servers_error_as_text(tmp_path):
    markup = "<img src=x onerror=alert(1)>"
    flags = ["--jobs", "--jobs-operators=local", f"--state-dir={tmp_path}"]
    with JobServer() as server, Serve(tmp_path / "log", server.url, *flags) as gateway:
        client = JobClient(gateway.url)
        server.error_body = markup.encode()
        client.wait(client.submit("/status/422"))
        client.call("POST", "/trimtab/jobs/pause", params={"reason": markup})
        file = client.call("POST", "/v1/files", data={"purpose": "batch"}, files={"file": jsonl([{}] * 3)}).json()
        settings = {"input_file_id": file["id"], "endpoint": "/v1/embeddings", "completion_window": "24h"}
        batch = client.call("POST", "/v1/batches", json=settings).json()
        eventually(lambda: 'status="queued"} 3.0' in client.call("GET", "/metrics").text)
        page, console = shown(f"{gateway.url}/trimtab/", tmp_path / "browser", virtual_ms=1500)
        _program, *arguments = shlex.split(re.search("<code>(.*?)</code>", page)[1])
        assert arguments == ["queue", "--failed", "--state-dir", str(tmp_path)]
        assert "422" in trimtab(*arguments).stdout
    assert console == []
    assert "<img" not in page
    assert "is paused: &lt;img" in page
    assert "&lt;img" in page.partition("Recent failures")[2]
    assert "3 queued" in page.partition("Backlog of")[2]
    assert batch["id"] in page
    assert "jobs queued 3 jobs running 0 jobs succeeded 0 jobs failed 1 job attempts 1" in text_of(page)
    assert "requests 0 in the last" in text_of(page)
    assert "No request has succeeded" not in page
