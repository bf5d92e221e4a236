"""The pure rules of jobs: what is retried, which webhooks are allowed, and what is stored."""

import pytest

from trimtab_common.jobs.records import UnknownFormat
from trimtab_gateway.jobs.formats import RESULT_HEAD_BYTES, RESULT_HEADERS, StoredRequest, StoredResponse
from trimtab_gateway.jobs.gateway import Reply
from trimtab_gateway.jobs.running.retries import Kind, classify
from trimtab_gateway.jobs.services import Capacity, Presence, Services
from trimtab_gateway.jobs.webhooks.urls import is_allowed, parse_url

HEALTHY = Capacity(servers=2, healthy_servers=2)
DEGRADED = Capacity(servers=2, healthy_servers=1)
DOWN = Capacity(servers=2)


@pytest.mark.parametrize(
    ("status", "source", "capacity", "expected"),
    [
        pytest.param(200, "server", HEALTHY, Kind.SUCCESS, id="a success"),
        *(
            pytest.param(status, "server", DEGRADED, Kind.FINAL, id=f"bad input, {status}")
            for status in (400, 413, 422)
        ),
        pytest.param(400, "server", DOWN, Kind.NO_SERVER, id="a 400 while the servers load"),
        *(pytest.param(status, "server", HEALTHY, Kind.ERROR, id=f"an error, {status}") for status in (401, 404, 504)),
        *(pytest.param(status, "server", HEALTHY, Kind.BUSY, id=f"busy, {status}") for status in (409, 429, 502, 503)),
        pytest.param(503, "reset", HEALTHY, Kind.NO_ANSWER, id="a broken connection"),
        pytest.param(200, "reset", HEALTHY, Kind.NO_ANSWER, id="a response that is cut off"),
        pytest.param(503, "reset", DOWN, Kind.NO_SERVER, id="a broken connection to a server that was down"),
        pytest.param(504, "gateway", DOWN, Kind.TIMEOUT, id="a timeout"),
        pytest.param(503, "gateway", HEALTHY, Kind.NO_SERVER, id="no server"),
        pytest.param(429, "gateway", HEALTHY, Kind.NO_ROOM, id="no room"),
        pytest.param(403, "gateway", HEALTHY, Kind.FINAL, id="the gateway's 403"),
    ],
)
def test_a_reply_is_the_result_or_a_kind_of_failure(status, source, capacity, expected):
    reply = Reply(StoredResponse(status, {}, b""), is_from_server=source == "server", was_reset=source == "reset")
    assert classify(reply, capacity, Presence.LISTED).kind is expected


def test_a_job_waits_for_a_service_that_has_gone():
    reply = Reply(StoredResponse(404, {}, b'{"code": "service_not_found"}'), is_from_server=False, was_reset=False)
    assert classify(reply, HEALTHY, Presence.LISTED).kind is Kind.NO_SERVER


@pytest.mark.parametrize(("healthy", "expected"), [(1, Presence.GONE), (2, Presence.NEVER_LISTED)])
def test_a_server_that_is_down_may_have_any_model(healthy, expected):
    services = Services(is_standalone=True)
    capacity = {"servers": 2, "healthy_servers": healthy, "job_slots": 1}
    services.update([{"policy": "serve/a", "accepts_jobs": True, "models": ["a"], **capacity}])
    assert services.presence("serve/a", "b") is expected


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("https://app.example/hooks", True),
        ("HTTPS://App.Example:443/hooks/a?b=c", True),
        ("https://app.example/hooks-other", False),
        ("https://app.example/hooks/../admin", False),
        ("https://app.example/hooks/%2e%2e/admin", False),
        ("https://app.example/hooks/..%2fadmin", False),
        ("https://app.example/hooks/%252e%252e/admin", False),
        ("https://app.example/hooks/..;/admin", False),
        ("https://app.example/hooks/..\\admin", False),
        ("https://app.example.other.example/hooks", False),
        ("https://app.example@other.example/hooks", False),
        ("https://user:password@app.example/hooks", False),
        ("https://app.example:8443/hooks", False),
        ("http://app.example/hooks", False),
        ("https://app.example/hooks\r\nX: y", False),
        ("file:///hooks", False),
    ],
)
def test_a_webhook_must_be_below_an_allowed_url(url, expected):
    try:
        actual = is_allowed(parse_url(url), ["https://app.example/hooks/"])
    except ValueError:
        actual = False
    assert actual is expected


def test_version_1_of_jobs_and_results_is_read_and_written():
    job = b'{"version":1,"target":"/a?b","headers":{"accept":"*/*"},"webhook":""}\n\x00\n'
    assert StoredRequest.unpack(job) == StoredRequest("/a?b", {"accept": "*/*"}, b"\x00\n")
    assert StoredRequest.unpack(job).pack() == job
    result = b'{"version":1,"status":201,"headers":{"Content-Type":"image/png"}}\n\n\xff'
    assert StoredResponse.unpack(result) == StoredResponse(201, {"Content-Type": "image/png"}, b"\n\xff")
    assert StoredResponse.unpack(result).pack() == result


@pytest.mark.parametrize(("data", "advice"), [(b'{"version":2}\n', "upgrade"), (b"a prompt", "another name")])
def test_an_unknown_format_is_reported_with_the_next_step(data, advice):
    with pytest.raises(UnknownFormat, match=advice):
        StoredRequest.unpack(data)


def test_the_head_of_any_result_fits_what_a_poll_reads():
    result = StoredResponse(200, dict.fromkeys(RESULT_HEADERS, "\U0001f600" * 5000), b"body").pack()
    assert StoredResponse.unpack(result[:RESULT_HEAD_BYTES]).status == 200
