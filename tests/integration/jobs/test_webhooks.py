"""Webhooks, verified with the library of Standard Webhooks."""

import pytest
from redis import Redis
from standardwebhooks import Webhook
from support.eventually import eventually
from support.job_server import JobServer, error_of

from trimtab import RequestQueue
from trimtab_common.state_dir import private_redis_url
from trimtab_gateway.jobs.formats import StoredRequest

SECRET = "whsec_MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY="


@pytest.fixture
def receiver(stack):
    return stack.enter_context(JobServer())


@pytest.fixture
def flags(receiver, tmp_path):
    (tmp_path / "secret").write_text(f"{SECRET}\n")
    return [f"--jobs-webhook-urls={receiver.url}/hooks", f"--jobs-webhook-secret-file={tmp_path / 'secret'}"]


@pytest.fixture
def client(serve, server, flags):
    return serve(server.url, "--slots=1", *flags)


def events(receiver):
    return [Webhook(SECRET).verify(call.body, dict(call.headers)) for call in receiver.requests]


def test_a_webhook_is_signed_and_retried_and_follows_no_redirect(client, receiver):
    receiver.statuses.append(307)
    location = client.submit(headers={"X-Trimtab-Webhook": f"{receiver.url}/hooks/a?order=1"})
    eventually(lambda: len(receiver.requests) == 2)
    assert [call.path for call in receiver.requests] == ["/hooks/a?order=1"] * 2
    assert len({call.headers["webhook-id"] for call in receiver.requests}) == 1
    assert (events(receiver)[1]["type"], events(receiver)[1]["data"]) == ("job.succeeded", client.status(location))


def test_each_way_to_end_is_reported_once(client, server, receiver):
    hook = {"X-Trimtab-Webhook": f"{receiver.url}/hooks"}
    assert error_of(client.post(headers={"X-Trimtab-Webhook": f"{receiver.url}/other"})) == (400, "webhook_not_allowed")
    client.submit("/hold", hook | {"Idempotency-Key": "k"})
    eventually(lambda: server.requests)
    client.call("DELETE", client.submit(headers=hook))
    late = client.submit(headers=hook | {"X-Trimtab-Deadline": "1ms"})
    eventually(lambda: client.status(late)["status"] == "expired")
    server.gate.set()
    eventually(lambda: len(receiver.requests) == 3)
    client.submit("/hold", hook | {"Idempotency-Key": "k"})
    client.submit("/status/400", hook)
    eventually(lambda: "job.failed" in [event["type"] for event in events(receiver)])
    kinds = sorted(event["type"] for event in events(receiver))
    assert kinds == ["job.cancelled", "job.expired", "job.failed", "job.succeeded"]


def test_a_call_that_was_stored_under_a_policys_name_is_made_without_it(serve, server, receiver, flags, tmp_path):
    client = serve(server.url, *flags)
    client.wait(client.submit())
    call = StoredRequest(f"{receiver.url}/hooks", {}, b'{"type": "job.succeeded"}')
    with Redis.from_url(private_redis_url(tmp_path / "state")) as redis:
        RequestQueue("images/jobs", redis, name="webhooks").enqueue(call.pack(), id="msg_1")
        redis.delete(*redis.keys("*}:version"))  # as stored by 0.6.0
    client.gateway.process.stop()
    serve(server.url, *flags)
    eventually(lambda: receiver.requests)
    assert events(receiver) == [{"type": "job.succeeded"}]
