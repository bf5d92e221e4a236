"""Jobs over HTTP, through `trimtab serve --jobs` with a real Envoy and its private Redis."""

import gzip
import json
import os
import socket
from urllib.parse import urlsplit

import pytest
from support.eventually import PATIENCE_SECONDS, eventually
from support.job_server import JobClient, JobServer, error_of

from lab.ports import free_port
from lab.serve import Serve

pytestmark = pytest.mark.xdist_group("jobs")


def test_a_job_gives_the_status_type_and_body_of_its_server(shared):
    body = os.urandom(3_000_000)
    accepted = shared.post("/v2/a%2Fb/infer?size=1%202", {"Content-Type": "image/png"}, data=body)
    assert (accepted.status_code, accepted.headers["Preference-Applied"]) == (202, "respond-async")
    location = accepted.headers["Location"]
    job = shared.wait(location)
    assert (job["id"], job["status"], job["status_code"]) == (accepted.json()["id"], "succeeded", 200)
    assert job["created_at"] <= job["started_at"] <= job["finished_at"]
    result = shared.call("GET", job["result_url"])
    assert (result.status_code, result.headers["Content-Type"], result.content) == (200, "image/png", body)
    assert shared.server.requests[-1].path == "/v2/a%2Fb/infer?size=1%202"


@pytest.mark.parametrize("status", [307, 400, 422])
def test_a_servers_error_is_the_result_of_a_failed_job(shared, status):
    location = shared.submit(f"/status/{status}")
    result = shared.result(location)
    assert (result.status_code, result.json()) == (status, {"detail": "no"})
    job = shared.status(location)
    assert (job["status"], job["status_code"], job["attempts"]) == ("failed", status, 1)


@pytest.mark.parametrize("status", [429, 502, 503])
def test_a_refusal_is_retried_and_shows_in_the_attempts(shared, status):
    shared.server.statuses += [status] * 2
    location = shared.submit(data=b"mine")
    assert shared.result(location).content == b"mine"
    assert shared.status(location)["attempts"] == 3


@pytest.mark.parametrize("prefer", ["Respond-Async", "wait=30, respond-async", "handling=lenient;x,respond-async"])
def test_the_preference_is_found_in_any_spelling(shared, prefer):
    assert shared.wait(shared.submit(headers={"Prefer": prefer}))["status"] == "succeeded"


def test_a_post_without_the_preference_is_answered_directly(shared):
    assert shared.call("POST", "/predict", data=b"now").content == b"now"


def test_a_jobs_headers_reach_the_server_and_it_names_the_dropped_credentials(shared):
    headers = {"X-Seed": "7", "Authorization": "Bearer sk-1", "X-Auth-Token": "secret", "Content-Encoding": "gzip"}
    accepted = shared.post(headers=headers | {"X-Voice": "anna"}, data=(body := gzip.compress(b"text")))
    assert "not stored" in accepted.json()["warning"]
    job = shared.wait(accepted.headers["Location"])
    assert accepted.json()["dropped_headers"] == job["dropped_headers"] == ["authorization", "x-auth-token"]
    seen = shared.server.requests[-1]
    assert (seen.headers["X-Voice"], seen.headers["X-Request-Id"]) == ("anna", accepted.headers["X-Request-Id"])
    assert (seen.headers["X-Seed"], seen.headers["Content-Encoding"], seen.body) == ("7", "gzip", body)
    assert not {"authorization", "x-auth-token", "prefer", "x-trimtab-job"} & {name.lower() for name in seen.headers}


@pytest.mark.parametrize("form", ["data", "files"], ids=["a plain body", "a form with a random boundary"])
def test_an_idempotency_key_makes_one_job_of_one_request(shared, form):
    key = {"Idempotency-Key": f"order {form}"}
    count = len(shared.server.requests)
    first = shared.submit(headers=key, **{form: {"audio": b"one"}})
    assert b"one" in shared.result(first).content
    assert shared.submit(headers=key, **{form: {"audio": b"one"}}) == first
    assert error_of(shared.post(headers=key, **{form: {"audio": b"two"}})) == (422, "idempotency_key_reused")
    assert len(shared.server.requests) == count + 1


def test_a_result_cannot_run_as_a_page(shared):
    headers = shared.result(shared.submit("/html", data=b"<script>alert(1)</script>")).headers
    assert headers["Content-Security-Policy"].startswith("sandbox;")
    assert (headers["Content-Disposition"], headers["X-Content-Type-Options"]) == ("attachment", "nosniff")


def test_deleting_a_job_that_has_ended_erases_it(shared):
    location = shared.submit()
    shared.wait(location)
    assert shared.call("DELETE", location).json()["deleted"] is True
    assert error_of(shared.call("GET", location)) == error_of(shared.result(location)) == (404, "not_found")


@pytest.mark.parametrize(
    ("path", "headers", "expected"),
    [
        pytest.param("/p", {"X-Trimtab-Priority": "soon"}, (400, "invalid_priority"), id="priority"),
        pytest.param("/p", {"X-Trimtab-Deadline": "tomorrow"}, (400, "invalid_deadline"), id="deadline"),
        pytest.param("/p", {"X-Trimtab-Webhook": "http://127.0.0.1:1/"}, (400, "webhook_not_allowed"), id="webhook"),
        pytest.param("/p?API-Key=1", {}, (400, "server_key_required"), id="a key in the query"),
        pytest.param("/p", {"Accept": b"\xff"}, (400, "invalid_request"), id="a header that is not text"),
    ],
)
def test_an_invalid_submission_names_its_cause(shared, path, headers, expected):
    assert error_of(shared.post(path, headers)) == expected


@pytest.mark.parametrize("path", ["/predict", "/v1/files"])
def test_too_large_a_body_is_refused_before_it_is_sent(shared, path):
    head = f"POST {path} HTTP/1.1\r\nHost: a\r\nPrefer: respond-async\r\nContent-Length: {300 << 20}\r\n\r\n"
    with socket.create_connection(("127.0.0.1", urlsplit(shared.url).port), PATIENCE_SECONDS) as connection:
        connection.sendall(head.encode())
        assert connection.recv(100).startswith(b"HTTP/1.1 413")


def test_queued_jobs_have_positions_and_can_be_cancelled_or_expire(serve, server):
    client = serve(server.url, "--slots=1", "--jobs-max-backlog=3")
    running = client.submit("/hold")
    eventually(lambda: server.requests)
    second, third = (client.submit(data=name) for name in (b"second", b"third"))
    states = [(job["status"], job["position"]) for job in map(client.status, (running, second, third))]
    assert states == [("running", None), ("queued", 1), ("queued", 2)]
    assert error_of(client.call("GET", f"{second}/result")) == (409, "job_pending")
    late = client.submit(headers={"X-Trimtab-Deadline": "1s"})
    assert error_of(refused := client.post()) == (429, "queue_full")
    assert int(refused.headers["Retry-After"]) >= 1
    eventually(lambda: client.status(late)["status"] == "expired")

    for location in (second, running):
        assert client.call("DELETE", location).json()["status"] == "cancelled"
    assert client.result(third).content == b"third"
    assert [error_of(client.result(each)) for each in (second, late)] == [(410, "job_cancelled"), (410, "job_expired")]
    assert [request.body for request in server.requests] == [b"", b"third"]


def test_a_job_that_keeps_crashing_its_server_fails_and_others_do_not(serve, server):
    client = serve(server.url)
    poison = client.submit("/crash")
    others = [client.submit(data=b"%d" % n) for n in range(5)]
    assert [client.result(each).content for each in others] == [b"0", b"1", b"2", b"3", b"4"]
    job = client.wait(poison)
    assert (job["status"], job["attempts"]) == ("failed", 5)
    assert "closed the connection" in job["error"]
    assert error_of(client.result(poison)) == (502, "job_failed")


def test_jobs_wait_for_a_server_that_is_down(serve, stack):
    port = free_port()
    client = serve(f"http://127.0.0.1:{port}")
    locations = [client.submit(data=b"%d" % n) for n in range(20)]
    stack.enter_context(JobServer(port=port))
    assert [(job["status"], job["attempts"]) for job in map(client.wait, locations)] == [("succeeded", 1)] * 20


def test_a_submission_says_that_the_servers_need_a_key_and_runs_once_the_gateway_has_it(serve, stack, tmp_path):
    server = stack.enter_context(JobServer(key="server-key"))
    client = serve(server.url)
    eventually(lambda: client.post(headers={"Authorization": "Bearer server-key"}).status_code == 400)
    assert "--server-keys-file" in client.post().text
    (tmp_path / "keys").write_text("* server-key\n")
    client = serve(server.url, f"--server-keys-file={tmp_path / 'keys'}", f"--state-dir={tmp_path / 'other'}")
    assert client.wait(client.submit(data=b"keyed"))["status"] == "succeeded"
    assert [each.headers["Authorization"] for each in server.requests if each.body] == ["Bearer server-key"]


def test_tenants_cannot_see_cancel_or_collide_with_each_other(serve, server, tmp_path):
    keys = {"ann": "sk-ann-0123456789abcdef0123", "bob": "sk-bob-0123456789abcdef0123"}
    (tmp_path / "keys").write_text("".join(f"{tenant} {key}\n" for tenant, key in keys.items()))
    log = tmp_path / "access.log"
    anonymous = serve(server.url, f"--api-keys-file={tmp_path / 'keys'}", f"--access-log={log}")
    ann = JobClient(anonymous.url, {"Authorization": f"Bearer {keys['ann']}"})
    bob = JobClient(anonymous.url, {"X-Api-Key": keys["bob"], "X-Trimtab-Tenant": "ann"})

    job = ann.submit(data=b"ann's")
    file = ann.call("POST", "/v1/files", files={"file": b'{"custom_id": "a", "body": {}}'}).json()["id"]
    batch_fields = {"input_file_id": file, "endpoint": "/predict"}
    batch = ann.call("POST", "/v1/batches", json=batch_fields).json()["id"]
    output = eventually(lambda: ann.status(f"/v1/batches/{batch}")["output_file_id"])
    calls = [("GET", job), ("GET", f"{job}/result"), ("DELETE", job), ("GET", f"{job}@ann")]
    calls += [("GET", f"/v1/files/{file}"), ("GET", f"/v1/files/{output}/content"), ("DELETE", f"/v1/files/{file}")]
    calls += [("GET", f"/v1/batches/{batch}"), ("POST", f"/v1/batches/{batch}/cancel")]
    assert {bob.call(*call).status_code for call in calls} == {404}
    assert {anonymous.call(*call).status_code for call in [*calls, ("GET", "/v1/files")]} == {401}
    assert anonymous.post().status_code == 401
    assert bob.call("POST", "/v1/batches", json=batch_fields).status_code == 404
    assert bob.status("/v1/files")["data"] == bob.status("/v1/batches")["data"] == []
    assert ann.result(job).content == b"ann's"

    for client, body in ((ann, b"first"), (bob, b"second")):
        assert client.result(client.submit(headers={"Idempotency-Key": "1"}, data=body)).content == body
    assert server.requests[-1].headers["X-Trimtab-Tenant"] == "bob"
    stored = b"".join(path.read_bytes() for path in (tmp_path / "state").rglob("*.aof"))
    assert b"second" in stored
    assert b"0123456789abcdef0123" not in stored

    def tenants_served():
        return {line["tenant"] for line in map(json.loads, log.read_text().splitlines()) if line["server"]}

    eventually(lambda: tenants_served() == {"ann", "bob"})


def test_without_the_option_the_preference_and_the_routes_go_to_the_server(server, tmp_path):
    with Serve(tmp_path / "serve.log", server.url) as gateway:
        client = JobClient(gateway.url)
        assert client.post(data=b"now").content == b"now"
        assert client.call("POST", "/v1/batches", data=b"its own").content == b"its own"
        assert server.requests[0].headers["Prefer"] == "respond-async"
