"""Real Cog, which runs one prediction at a time and refuses others with 409.

Cog frees its slot only after it has answered, so even a sequential caller can be refused. Most tests therefore send
one prediction for each replica, and then wait until all are idle.
"""

from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import pytest
import requests
from support.eventually import PATIENCE_SECONDS, eventually
from support.job_server import ASYNC, JobClient
from support.python_servers import REPLICAS
from support.replicated import ONE_SLOT, SETUPS, client_urls, headers_of

from lab.serve import Serve

SERVER = "cog"


def statuses(replicas):
    return {requests.get(f"{url}/health-check", timeout=PATIENCE_SECONDS).json()["status"] for url in replicas}


def wait_until_idle(replicas):
    eventually(lambda: statuses(replicas) == {"READY"})


@pytest.fixture(params=SETUPS)
def clients(request, replicas, tmp_path):
    wait_until_idle(replicas)
    with client_urls(request.param, replicas, tmp_path) as urls:
        yield [JobClient(url, headers_of(request.param)) for url in urls[: len(replicas)]]


@pytest.fixture
def prediction_ids(replicas):
    """The endless predictions of a test. They are cancelled afterwards, so that a failure affects no other test."""
    ids = []
    yield ids
    for url in replicas:
        for prediction_id in ids:
            JobClient(url).call("POST", f"/predictions/{prediction_id}/cancel")


def predict(client):
    text = uuid4().hex
    response = client.call("POST", "/predictions", json={"input": {"text": text}})
    assert response.ok, response.text
    return response.json()["output"].removesuffix(f":{text}")


def test_synchronous_predictions_succeed_and_every_replica_works(replicas, clients):
    worked = set()
    with ThreadPoolExecutor(len(clients)) as threads:
        for _ in range(4):
            worked.update(threads.map(predict, clients))
            wait_until_idle(replicas)
    assert worked == set(REPLICAS)


def test_back_to_back_predictions_succeed_with_one_stated_slot(replicas, tmp_path):
    wait_until_idle(replicas)
    with client_urls(ONE_SLOT, replicas, tmp_path) as urls, ThreadPoolExecutor(len(urls)) as threads:
        assert set(threads.map(predict, map(JobClient, urls * 20))) == set(REPLICAS)


def test_jobs_whose_predictions_fail_succeed_on_another_replica(replicas, tmp_path):
    wait_until_idle(replicas)
    with Serve(tmp_path / "log", *replicas, "--slots=1", "--jobs", f"--state-dir={tmp_path}") as gateway:
        client = JobClient(gateway.url)
        body = {"input": {"text": "fox", "fails_on": REPLICAS[0]}}
        for job in [client.submit("/predictions", json=body) for _ in range(10)]:
            assert client.wait(job)["status"] == "succeeded"
            assert client.result(job).json()["output"].endswith(":fox")


def test_a_job_whose_prediction_fails_for_good_has_cogs_error(replicas, tmp_path):
    wait_until_idle(replicas)
    with Serve(tmp_path / "log", *replicas, "--jobs", "--jobs-final-errors", f"--state-dir={tmp_path}") as gateway:
        client = JobClient(gateway.url)
        body = {"input": {"text": "fox", "fails_on": " ".join(REPLICAS)}}
        status = client.wait(client.submit("/predictions", json=body))
        assert (status["status"], status["status_code"]) == ("failed", 200)
        assert "out of GPU memory" in status["error"]


@pytest.mark.parametrize("method", ["POST", "PUT"], ids=["servers-id", "clients-id"])
def test_asynchronous_predictions_go_to_idle_replicas_and_can_be_cancelled(replicas, clients, prediction_ids, method):
    for client in clients:
        path = "/predictions" if method == "POST" else f"/predictions/{uuid4().hex}"
        response = client.call(method, path, ASYNC, json={"input": {"text": "", "endless": True}})
        assert response.status_code == 202, response.text
        prediction_ids.append(response.json()["id"])
    assert statuses(replicas) == {"BUSY"}
    # In reverse, so that round robin cannot pass.
    for client, prediction_id in zip(reversed(clients), reversed(prediction_ids), strict=True):
        assert client.call("POST", f"/predictions/{prediction_id}/cancel").status_code == 200
    wait_until_idle(replicas)
