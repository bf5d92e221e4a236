"""The README's examples do what it says, with its own files and commands. Only the addresses are replaced."""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import requests
from support.daemon import environment
from support.eventually import PATIENCE_SECONDS
from support.exporters import Exporters
from support.pages import ROOT

from lab.manual import BLOCK, find_commands, read_section
from lab.mocks.mock_server import MockServer, Reply
from lab.prometheus import PrometheusServer, Target
from lab.redis import RedisServer
from lab.serve import Serve

pytestmark = pytest.mark.real_start

README = (ROOT / "README.md").read_text()


def run(command, folder, **variables):
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    done = subprocess.run(
        ["bash", "-c", command],
        cwd=folder,
        env=environment(PATH=path, **variables),
        capture_output=True,
        text=True,
        timeout=PATIENCE_SECONDS,
        check=False,
    )
    assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
    return done


def fastapi_metrics(rps, latency_seconds):
    """Return what prometheus-fastapi-instrumentator adds to its counters each second."""
    route = 'handler="/embed",method="POST"'
    return f"""\
http_requests_total{{{route},status="2xx"}} {rps}
http_request_duration_seconds_count{{{route}}} {rps}
http_request_duration_seconds_sum{{{route}}} {rps * latency_seconds}
http_request_duration_highr_seconds_bucket{{le="0.25"}} {rps}
http_request_duration_highr_seconds_bucket{{le="+Inf"}} {rps}
"""


def test_the_controller_example_publishes_the_ranking_that_is_shown(tmp_path):
    section = read_section(README, "Read the ranking from Redis")
    (_, policy), (_, transcript), *_ = BLOCK.findall(section)
    shutil.copytree(ROOT / "policies", tmp_path / "policies")
    policy_file = tmp_path / re.search(r"as `(.*?\.yaml)`", section)[1]
    policy_file.parent.mkdir(exist_ok=True)
    policy_file.write_text(policy)
    job = re.search(r"the job `(.*?)`", section)[1]
    twice_as_fast = {"127.0.0.1:8001": fastapi_metrics(4, 0.1), "127.0.0.1:8002": fastapi_metrics(2, 0.2)}
    targets = [Target(each, {"job": job, "instance": each, "__metrics_path__": each}) for each in twice_as_fast]
    evaluate, read = find_commands(section)

    with (
        Exporters(**twice_as_fast) as exporters,
        PrometheusServer.start(tmp_path / "prometheus", flags=["--web.enable-remote-write-receiver"]) as prometheus,
        RedisServer.start(tmp_path / "redis") as redis,
    ):
        exporters.store_scrapes(prometheus.url, targets)
        evaluation = run(evaluate, tmp_path, TRIMTAB_PROMETHEUS_URL=prometheus.url, TRIMTAB_REDIS_URL=redis.url)
        printed = run(read.replace("redis-cli", f"redis-cli -p {redis.port}"), tmp_path).stdout.split()

    promised = re.findall(r'^\d\) "(.*)"$', transcript, re.MULTILINE)
    assert len(promised) == 2 * len(twice_as_fast)
    assert printed[::2] == promised[::2]
    assert [float(weight) for weight in printed[1::2]] == pytest.approx(list(map(float, promised[1::2])), abs=0.005)
    assert {json.loads(line)["level"] for line in evaluation.stdout.splitlines()} == {"info"}


def echo(call):
    return Reply(call.body) if call.path == "/generate" else Reply(status=404)


def test_the_gateway_example_runs_the_job_and_returns_its_result(tmp_path, monkeypatch):
    start, submit = find_commands(read_section(README, "Balance HTTP servers"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))

    with MockServer(echo) as gpu1, MockServer(echo) as gpu2:
        start = start.replace("gpu1:8000", gpu1.address).replace("gpu2:8000", gpu2.address)
        _trimtab, _serve, *arguments = shlex.split(start, comments=True)
        with Serve(tmp_path / "serve.log", *arguments) as gateway:
            response = run(submit.replace("http://127.0.0.1:10000", gateway.url), tmp_path).stdout
            assert response.startswith("HTTP/1.1 202 ")
            location = re.search(r"^location: (\S+)", response, re.IGNORECASE | re.MULTILINE)[1]
            wait = {"Prefer": f"wait={PATIENCE_SECONDS:.0f}"}
            result = requests.get(f"{gateway.url}{location}/result", headers=wait, timeout=2 * PATIENCE_SECONDS)

    assert result.json() == json.loads(shlex.split(submit)[-1])
