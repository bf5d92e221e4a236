"""The processes behind `--jobs`: their start, their stop, and what a crash of each leaves."""

import os
import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import redis
from support.eventually import PATIENCE_SECONDS, eventually
from support.job_server import error_of, jsonl

from lab.redis import RedisServer
from lab.serve import TRIMTAB


def run_serve(*arguments, url="http://127.0.0.1:1", **environment):
    command = [*TRIMTAB, "serve", url, "--listen=127.0.0.1:0", *arguments]
    env = os.environ | environment
    done = subprocess.run(command, capture_output=True, text=True, env=env, timeout=PATIENCE_SECONDS, check=False)
    return done.returncode, done.stderr.splitlines()[-1]


@pytest.mark.parametrize(
    "victim",
    ["trimtab_gateway.jobs", "redis-server", "--config-path", "serve"],
    ids=["the jobs process", "Redis", "Envoy", "the gateway"],
)
def test_no_job_or_line_is_lost_when_a_process_is_killed(serve, server, victim, tmp_path):
    client = serve(server.url, "--slots=2")
    held = client.submit("/hold", data=b"held")
    file = client.call("POST", "/v1/files", files={"file": jsonl([{"input": "hold"}] * 20)}).json()["id"]
    batch = client.call("POST", "/v1/batches", json={"input_file_id": file, "endpoint": "/v1/embeddings"}).json()["id"]
    eventually(lambda: len(server.requests) == 2)
    bodies = [b"%d" % n * (1_500_000 if n % 2 else 1) for n in range(10)]
    queued = [client.submit(data=body) for body in bodies]
    if victim == "serve":
        os.kill(client.gateway.process.pid, signal.SIGKILL)
        client = serve(server.url, "--slots=2")
    else:
        os.kill(client.gateway.child_pid(victim), signal.SIGKILL)
        eventually(lambda: "restarting it" in client.gateway.output())
    server.gate.set()

    def is_complete():
        try:
            return client.status(f"/v1/batches/{batch}").get("status") == "completed"
        except OSError:  # Envoy is restarting
            return False

    eventually(is_complete, describe=client.gateway.output)
    assert client.status(f"/v1/batches/{batch}")["request_counts"] == {"total": 20, "completed": 20, "failed": 0}
    assert [client.result(each).content for each in (held, *queued)] == [b"held", *bodies]
    folder = tmp_path / "state/bodies"
    eventually(lambda: len(list(folder.iterdir())) == 6)  # the large results and the upload
    assert all(client.call("DELETE", path).ok for path in (*queued, f"/v1/files/{file}"))
    eventually(lambda: not list(folder.iterdir()))


def test_a_stop_finishes_the_running_job_and_leaves_the_rest_for_the_next_start(serve, server, tmp_path):
    state = f"--state-dir={tmp_path / ('a long name with spaces ' * 5)}"
    client = serve(server.url, "--slots=1", state)
    running = client.submit("/hold", data=b"running")
    eventually(lambda: server.requests)
    queued = client.submit(data=b"queued")
    os.kill(client.gateway.process.pid, signal.SIGTERM)
    eventually(lambda: "waiting for responses" in client.gateway.output())
    eventually(lambda: client.call("POST", "/v1/batches").status_code == 503)
    assert "shutting down" in client.post().text
    assert client.call("GET", "/health").ok
    assert client.status(running)["status"] == "running"
    server.gate.set()
    eventually(lambda: client.gateway.process.returncode() == 0)
    client = serve(server.url, state)
    assert [client.result(each).content for each in (running, queued)] == [b"running", b"queued"]
    assert [request.body for request in server.requests] == [b"running", b"queued"]


def test_two_gateways_share_one_redis_and_say_when_it_is_away_or_full(serve, server, stack, tmp_path):
    store = stack.enter_context(RedisServer.start(tmp_path / "redis"))
    first, second = (serve(server.url, f"--redis-url={store.url}", "--jobs-allow-volatile-redis") for _ in range(2))
    assert second.result(first.submit(data=b"shared")).content == b"shared"
    eventually(lambda: "appendonly" in first.gateway.output() + second.gateway.output())
    with redis.Redis.from_url(store.url) as admin:
        admin.config_set("maxmemory", 1)
        assert error_of(first.post()) == (429, "queue_full")
        assert error_of(first.call("POST", "/v1/files", files={"file": b"{}"})) == (429, "queue_full")
    store.process.kill()
    eventually(lambda: "cannot measure the storage" in first.gateway.output())
    assert error_of(first.post()) == (503, "jobs_unavailable")
    assert first.call("POST", "/predict", data=b"interactive").content == b"interactive"
    eventually(lambda: "will keep trying" in first.gateway.output())


def test_a_nearly_full_redis_refuses_new_jobs_but_finds_a_repeated_one(serve, server, stack, tmp_path):
    store = stack.enter_context(RedisServer.start(tmp_path / "redis"))
    admin = stack.enter_context(redis.Redis.from_url(store.url))
    client = serve(server.url, f"--redis-url={store.url}", "--jobs-allow-volatile-redis")
    request = {"headers": {"Idempotency-Key": "large"}, "data": b"x" * 100_000}
    location = client.submit(**request)
    assert client.result(location).content == request["data"]
    admin.setrange("ballast", 100 << 20, "x")
    admin.config_set("maxmemory", int(admin.info("memory")["used_memory"] / 0.84))
    eventually(lambda: "new jobs are refused" in client.gateway.output())
    assert error_of(client.post()) == (429, "queue_full")
    assert client.submit(**request) == location
    eventually(lambda: len(admin.keys("*:body:*")) == 1)


def test_a_jobs_process_that_cannot_be_reached_is_not_blamed_on_a_server(serve, server):
    client = serve(server.url)
    envoy_arguments = Path(f"/proc/{client.gateway.envoy_pid()}/cmdline").read_text().split("\0")
    Path(envoy_arguments[envoy_arguments.index("--config-path") + 1]).with_name("jobs.sock").unlink()
    assert error_of(client.post()) == (503, "jobs_unavailable")
    assert error_of(client.call("POST", "/crash")) == (503, "server_unreachable")


def test_a_state_folder_serves_one_gateway_at_a_time(serve, server, tmp_path):
    serve(server.url)
    code, message = run_serve("--jobs", f"--state-dir={tmp_path / 'state'}")
    assert (code, "in use by another gateway" in message) == (2, True)


def test_without_redis_the_error_says_how_to_install_it(tmp_path):
    code, message = run_serve("--jobs", f"--state-dir={tmp_path}", PATH=str(Path(sys.executable).parent))
    assert (code, "apt install redis-server" in message) == (2, True)


def test_requests_are_served_while_the_data_is_damaged_and_the_logged_command_brings_the_jobs_back(
    serve, server, tmp_path
):
    client = serve(server.url)
    job = client.submit(data=b"kept" * 50_000)
    assert client.result(job).ok
    client.gateway.process.stop()
    (file,) = (tmp_path / "state").rglob("*.aof")
    damaged = file.read_bytes() + bytes(4096)
    file.write_bytes(damaged)

    client = serve(server.url)
    assert client.call("POST", "/predict", data=b"interactive").content == b"interactive"
    assert error_of(client.post()) == (503, "jobs_unavailable")
    advice = eventually(lambda: re.search("Bad file format.*run `(.+)`", client.gateway.output()))
    assert file.read_bytes() == damaged
    subprocess.run(shlex.split(advice[1]), input=b"y\n", capture_output=True, timeout=PATIENCE_SECONDS, check=True)
    eventually(lambda: client.result(job).content == b"kept" * 50_000, describe=client.gateway.output)


def test_a_redis_url_in_the_environment_is_named_when_it_conflicts_with_the_state_dir(server, tmp_path):
    redis_url = f"unix://{tmp_path}/redis.sock"
    code, message = run_serve("--jobs", f"--state-dir={tmp_path}", url=server.url, TRIMTAB_REDIS_URL=redis_url)
    assert code == 2
    assert "TRIMTAB_REDIS_URL" in message
