"""Several services behind one `trimtab serve`, with a real Envoy."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
import requests
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from integration.gateway.model_fleet import Fleet
from support.eventually import PATIENCE_SECONDS, eventually

from lab.serve import Serve

POLICY = """\
apiVersion: trimtab/v1
kind: LoadPolicy
metadata: {name: %s}
spec: {urls: "%s", concurrency: {perInstance: %d}, admission: {maxWait: 300s}}
"""


@pytest.fixture
def fleet(tmp_path):
    with Fleet(tmp_path) as made:
        yield made


def serve(fleet, server_count, *arguments):
    gateway = fleet.enter_context(Serve(fleet.folder / "serve.log", *arguments))
    fleet.metrics_ports[gateway] = f"{gateway.port}/metrics"
    eventually(lambda: gateway.output().count("is up") == server_count)
    return gateway


def post(gateway, path="/run", **options):
    return requests.post(gateway.url + path, timeout=PATIENCE_SECONDS, **{"json": {}, **options})


def arrival(response):
    """Return the server and path that a request has reached, or else the status of its refusal."""
    return "{server} {path}".format(**response.json()) if response.ok else response.status_code


@pytest.mark.parametrize("balancer", ["picker", "envoy"])
def test_a_service_is_selected_by_path_header_or_model(fleet, balancer):
    file = fleet.folder / "urls"
    file.write_text(f"whisper-1={fleet.server('speech', ['large-v3']).url}")
    listed = [f"images={fleet.server('images').url}", fleet.server("llm", ["llama"]).url]
    gateway = serve(fleet, 3, *listed, f"--url-file={file}", f"--balancer={balancer}")
    assert arrival(post(gateway, "/services/images/run?a=1")) == "images /run?a=1"
    assert arrival(post(gateway, headers={"X-Trimtab-Service": "images"})) == "images /run"
    assert arrival(post(gateway, data={"model": "whisper-1"}, files={"file": b"audio"})) == "speech /run"
    expected = {"images": "images /run", "large-v3": "speech /run", "llama": "llm /run", "other": 404, None: 400}
    assert {model: arrival(post(gateway, json={"model": model})) for model in expected} == expected


def test_a_key_reaches_only_its_named_service_with_requests_and_jobs(fleet):
    key = "sk-" + "0123456789abcdef" * 2
    (fleet.folder / "keys").write_text(f"version: 2\nteam {key} models=whisper-1\n")
    listed = [f"images={fleet.server('images').url}", f"whisper-1={fleet.server('speech', ['large-v3']).url}"]
    flags = [f"--api-keys-file={fleet.folder / 'keys'}", "--jobs", f"--redis-url={fleet.redis_server.url}"]
    gateway = serve(fleet, 2, *listed, *flags, "--jobs-allow-volatile-redis")
    headers = {"X-Api-Key": key}
    as_job = {**headers, "Prefer": "respond-async"}
    route = "/v1/audio/transcriptions"
    for path, body in ((route, {"model": "whisper-1"}), (f"/services/whisper-1{route}", {})):
        assert arrival(post(gateway, path, json=body, headers=headers)) == f"speech {route}"
        url = gateway.url + post(gateway, path, json=body, headers=as_job).headers["Location"]
        result = requests.get(f"{url}/result", headers={**headers, "Prefer": "wait=60"}, timeout=PATIENCE_SECONDS)
        assert arrival(result) == f"speech {route}"
    for each in (headers, as_job):
        assert post(gateway, "/services/images/run", headers=each).status_code == 403
        assert post(gateway, json={"model": "images"}, headers=each).status_code == 404


def test_a_folder_gives_each_service_its_slots_and_is_reread_on_sighup(fleet):
    folder = fleet.folder / "policies"
    folder.mkdir()
    for name, models, slots in (("a", ["m"], 1), ("b", None, 2)):
        (folder / f"{name}.yaml").write_text(POLICY % (name, fleet.server(name, models).url, slots))
    gateway = serve(fleet, 2, f"--policy={folder}")
    fleet.gate.clear()
    with ThreadPoolExecutor(6) as threads:
        answers = [threads.submit(post, gateway, f"/services/{name}/v1/embeddings") for name in "ab" * 3]
        eventually(lambda: fleet.running == 3)
        fleet.await_waiting(3, gateway)
        assert sorted(name for name, _ in fleet.arrivals) == ["a", "b", "b"]
        fleet.gate.set()
        assert all(answer.result().ok for answer in answers)
    (folder / "b.yaml").write_text(POLICY % ("c", f"{fleet.server('c').url}/base", 1))
    os.kill(gateway.process.pid, signal.SIGHUP)
    eventually(lambda: arrival(post(gateway, "/services/c/run")) == "c /base/run")
    assert arrival(post(gateway, "/services/b/run")) == 404


def test_http_and_grpc_clients_reach_their_ports_without_naming_a_service(fleet):
    server = grpc.server(fleet.enter_context(ThreadPoolExecutor(2)))
    health_pb2_grpc.add_HealthServicer_to_server(health.HealthServicer(), server)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    fleet.callback(server.stop, 0)
    gateway = serve(fleet, 2, f"triton={fleet.server('http').url}", f"triton-grpc={port}")
    assert arrival(post(gateway)) == "http /run"
    with grpc.insecure_channel(f"127.0.0.1:{gateway.port}") as channel:
        reply = health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest(), timeout=PATIENCE_SECONDS)
    assert reply.status == health_pb2.HealthCheckResponse.SERVING


def test_unrecognised_servers_that_share_a_model_get_unlisted_models_and_keep_their_names(fleet):
    gateway = serve(fleet, 2, fleet.server("a", ["chat"]).url, fleet.server("b", ["able", "chat"]).url)
    assert post(gateway, "/v1/audio/speech", json={"model": "unlisted"}).ok
    assert arrival(post(gateway, "/services/able/v1/completions", json={"model": "able"})) == "b /v1/completions"
