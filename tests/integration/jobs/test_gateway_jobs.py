"""Jobs in `trimtab gateway`, as on Kubernetes: a queue for each policy, and the shipped Redis user."""

import os
import signal
import sys
from itertools import product
from pathlib import Path

import pytest
from integration.gateway.model_fleet import NAMESPACE, Fleet
from support.eventually import eventually
from support.job_server import JobClient, error_of, jsonl
from support.releases import unpack_previous_release

from lab.gateway import CONFIG, ROOT, environment_for
from lab.ports import free_port
from lab.process import Process, http_ready, tcp_ready
from lab.serve import TRIMTAB
from trimtab import RequestQueue
from trimtab.contract import JOBS_QUEUE, Admission, GatewaySettings

SECRET = "whsec_MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY="
ACCEPTS_JOBS = GatewaySettings(jobs=Admission())


@pytest.fixture
def fleet(tmp_path):
    with Fleet(tmp_path) as made:
        yield made


def add_gateway_user(fleet):
    """Create the user of `manifests/redis/users.acl`, and return its URL."""
    acl = (CONFIG.parents[2] / "redis/users.acl").read_text().replace("{models", "{" + NAMESPACE)
    (rules,) = (line.split()[2:] for line in acl.splitlines() if line.startswith("user gateway "))
    fleet.redis.execute_command("ACL", "SETUSER", "gateway", *rules)
    return fleet.redis_server.url.replace("//", "//gateway:GATEWAY-PASSWORD@")


def start_gateway(fleet, *flags, source=ROOT):
    folder = fleet.folder if source == ROOT else fleet.folder / "previous"
    folder.mkdir(exist_ok=True)
    port, picker_port, admin_port = free_port(), free_port(), free_port()
    text = (source / CONFIG.relative_to(ROOT)).read_text().replace("address: 0.0.0.0", "address: 127.0.0.1")
    for shipped, free in ((10000, port), (9002, picker_port), (9901, admin_port)):
        text = text.replace(f"port_value: {shipped}", f"port_value: {free}")
    (folder / "shipped.yaml").write_text(text)
    command = [
        "env",
        "PYTHONSAFEPATH=1",
        *TRIMTAB,
        "gateway",
        f"--namespace={NAMESPACE}",
        "--kubernetes=off",
        "--jobs",
        "--jobs-operators=local",
        "--jobs-allow-volatile-redis",
        *flags,
    ]
    command += [f"--listen=127.0.0.1:{picker_port}", f"--redis-url={add_gateway_user(fleet)}"]
    command += [f"--envoy-config={folder / 'shipped.yaml'}", f"--envoy-dir={folder / 'envoy'}"]
    log = folder / "picker.log"
    picker = Process.start(
        "the picker", command, log=log, env=environment_for(source), ready=tcp_ready("127.0.0.1", picker_port)
    )
    fleet.callback(picker.kill)
    assert list(folder.rglob("jobs.sock")), "a pod would be ready before its job routes"
    command = [str(Path(sys.executable).with_name("envoy")), "-c", str(folder / "envoy/envoy.yaml")]
    ready = http_ready(f"http://127.0.0.1:{admin_port}/ready")
    envoy = Process.start("Envoy", [*command, "--disable-hot-restart"], log=folder / "envoy.log", ready=ready)
    fleet.callback(envoy.kill)
    client = JobClient(f"http://127.0.0.1:{port}")
    eventually(lambda: client.call("GET", "/v1/batches").ok, describe=log.read_text)
    client.picker = picker
    return client


def test_each_policy_has_its_own_queue_and_one_without_the_field_takes_no_jobs(fleet, server):
    for name in ("a", "b"):
        fleet.publish(name, [fleet.server(name, [f"model-{name}"])], settings=ACCEPTS_JOBS)
    fleet.publish("plain", [fleet.server("plain", ["model-plain"])])
    fleet.publish("asleep", [], settings=ACCEPTS_JOBS, asleep=True)
    (fleet.folder / "secret").write_text(SECRET)
    client = start_gateway(
        fleet, f"--jobs-webhook-urls={server.url}", f"--jobs-webhook-secret-file={fleet.folder / 'secret'}"
    )

    for name in ("a", "b"):
        location = client.submit("/v1/embeddings", {"X-Trimtab-Webhook": server.url}, json={"model": f"model-{name}"})
        assert client.result(location).json()["server"] == name
        eventually(lambda: server.requests and server.requests.pop())
        assert client.call("DELETE", location).json()["deleted"]
    assert client.result(client.submit("/services/b/predict")).json()["path"] == "/predict"
    assert error_of(client.post("/v1/embeddings", json={"model": "model-plain"})) == (400, "jobs_disabled")
    assert error_of(client.post("/v1/embeddings", json={"model": "other"})) == (404, "model_not_found")

    waiting = client.submit(headers={"X-Trimtab-Service": "asleep"})
    with RequestQueue(f"{NAMESPACE}/asleep", fleet.redis_server.url, name=JOBS_QUEUE) as queue:
        assert queue.inspect().waiting == 1
    assert client.call("DELETE", client.submit(headers={"X-Trimtab-Service": "asleep"})).json()["status"] == "cancelled"
    (listed,) = client.status("/trimtab/jobs?service=asleep&status=queued,running")["data"]
    assert listed["result_url"] == f"{waiting}/result"
    assert all(client.call("POST", f"/trimtab/jobs/{verb}").ok for verb in ("pause", "resume"))
    fleet.publish("asleep", [fleet.server("woken")], settings=ACCEPTS_JOBS)
    assert client.result(waiting).json()["server"] == "woken"

    def run_batch(*models):
        content = jsonl({"model": model} for model in models)
        file = client.call("POST", "/v1/files", files={"file": content}).json()["id"]
        batch = client.call("POST", "/v1/batches", json={"input_file_id": file, "endpoint": "/v1/embeddings"}).json()
        path = f"/v1/batches/{batch['id']}"
        return eventually(lambda: (seen := client.status(path))["status"] in ("completed", "failed") and seen)

    output = run_batch("model-b", "model-b")["output_file_id"]
    assert client.call("GET", f"/v1/files/{output}/content").text.count('"server":"b"') == 2
    assert client.call("DELETE", f"/v1/files/{output}").ok
    errors = run_batch("model-a", "model-b", "other")["errors"]["data"]
    assert [(each["line"], each["code"]) for each in errors] == [(3, "model_not_found")]
    assert len(client.status("/v1/files")["data"]) == 2
    assert "helper process" not in (fleet.folder / "picker.log").read_text()
    assert [entry["object"] for entry in fleet.redis.acl_log(100) if not entry["object"].endswith(":ranking")] == []


def test_the_picker_serves_until_its_running_job_is_stored(fleet, server):
    fleet.publish("slow", [server], settings=ACCEPTS_JOBS)
    fleet.publish("other", [fleet.server("other")])
    client = start_gateway(fleet)
    job = eventually(lambda: client.post("/services/slow/hold").headers.get("Location"))
    eventually(lambda: server.requests)
    os.kill(client.picker.pid, signal.SIGTERM)
    eventually(lambda: "shutting down" in client.call("POST", "/v1/batches").text)
    assert client.call("POST", "/services/other/predict").json()["server"] == "other"
    server.gate.set()
    eventually(lambda: client.picker.returncode() == 0)
    with RequestQueue(f"{NAMESPACE}/slow", fleet.redis_server.url, name=JOBS_QUEUE) as queue:
        assert queue.status(job.rpartition("/")[2].partition(".")[0]).state == "succeeded"


def test_gateways_of_this_release_and_the_previous_one_share_jobs_and_batches(fleet, server):
    def submit(client, name):
        lines = jsonl({"input": f"{name} {number}"} for number in range(20))
        file = client.call("POST", "/v1/files", files={"file": lines}).json()["id"]
        batch = client.call("POST", "/v1/batches", json={"input_file_id": file, "endpoint": "/v1/embeddings"}).json()
        return f"/v1/batches/{batch['id']}", client.submit(data=name.encode() * 50_000)

    fleet.publish("shared", [server], settings=ACCEPTS_JOBS)
    old = start_gateway(fleet, source=unpack_previous_release())
    old.submit("/hold")
    eventually(lambda: server.requests)
    work = [submit(old, "before")]
    new = start_gateway(fleet)
    work += [submit(old, "old"), submit(new, "new")]
    server.gate.set()
    for client, (batch, job) in product((old, new), work):
        eventually(lambda client=client, batch=batch: client.status(batch)["status"] == "completed")
        assert client.status(batch)["request_counts"] == {"total": 20, "completed": 20, "failed": 0}
        assert client.result(job).ok
    assert len(server.requests) == 1 + len(work) * 21
    assert [len(client.status("/v1/batches")["data"]) for client in (old, new)] == [3, 3]
