"""What a submission may not store: a client's key, or a webhook that the operator has not allowed."""

import asyncio
from unittest.mock import Mock

import pytest
from aiohttp.test_utils import make_mocked_request
from support.hop_by_hop import HOP_BY_HOP

from trimtab_gateway.jobs.api.submission import Submissions
from trimtab_gateway.jobs.batches.api import BatchApi
from trimtab_gateway.jobs.errors import ApiError
from trimtab_gateway.jobs.formats import StoredRequest
from trimtab_gateway.jobs.options import JobOptions
from trimtab_gateway.jobs.webhooks.delivery import Webhooks
from trimtab_gateway.request.operators import PEER_HEADER


def read(target, headers=None, **options):
    async def run():
        request = make_mocked_request("POST", target, headers)
        return await Submissions(JobOptions(**options)).read(request, bytearray(), "")

    return asyncio.run(run())


@pytest.mark.parametrize("name", ["api_key", "X-Api-Key", "access_token"])
def test_a_key_in_the_query_is_refused(name):
    with pytest.raises(ApiError) as refusal:
        read(f"/predict?{name}=secret")
    assert refusal.value.code == "server_key_required"


def test_a_key_in_a_header_is_not_stored():
    stored = read("/predict?seed=1", {"Authorization": "Bearer secret", "Content-Type": "text/plain"})
    assert (stored.target, stored.headers) == ("/predict?seed=1", {"content-type": "text/plain"})


@pytest.mark.parametrize(
    "name", ["x-voice", "serve_multiplexed_model_id", "x-author", "x-max-tokens", "x-keyframes", "x-forwarded-user"]
)
def test_an_own_header_is_stored_and_may_differ_in_a_repeated_submission(name):
    stored = StoredRequest.unpack(read("/predict", [(name, "a"), (name.upper(), "b")]).pack())
    assert (stored.client, stored.dropped_headers) == ({name: "a, b"}, ())
    assert stored.digest == read("/predict").digest


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *((name, "hush") for name in ("authorization", "proxy-authorization", "x-goog-api-key", "apikey", "x-auth")),
        *((name, "hush") for name in ("x-amz-security-token", "cf-access-client-secret", "x-password", "x-session")),
        ("cookie", "login=hush; trimtab-1a=2b"),
        ("x-upstream", "Bearer hush"),
        ("x-identity", "eyJhbGciOi.hush.c2ln"),
        ("referer", "https://app.example/?api_key=hush"),
        ("x-source", "postgres://user:hush@db.example/a"),
        ("x-source", "https://a.blob.example/b?sv=1&sig=hush"),
        ("x-source", "https://s3.example/b?X-Amz-Signature=hush"),
        ("x-source", "https://cdn.example/b?Expires=1&amp;Signature=hush"),
        ("x-source", "https://app.example/#access_token=hush"),
        ("x-source", "https://app.example/?next=https%3A%2F%2Fs3.example%2Fb%3Fsig%3Dhush"),
        ("x-not-text", "hush\x85"),
    ],
)
def test_a_credential_is_dropped_and_named(name, value):
    payload = read("/predict", {name: value}).pack()
    assert b"hush" not in payload
    assert StoredRequest.unpack(payload).dropped_headers == (name,)


@pytest.mark.parametrize(
    "name",
    ["Prefer", "Idempotency-Key", "Accept-Encoding", "X-Trimtab-Job", "X-Trimtab-Key-Digest", "X-Envoy-Retry-On"],
)
def test_a_header_for_the_gateway_is_neither_stored_nor_named(name):
    stored = read("/predict", {name: "1"})
    assert (stored.headers, stored.client, stored.dropped_headers) == ({}, {}, ())


def test_hop_by_hop_headers_are_neither_stored_nor_named():
    stored = read("/predict", HOP_BY_HOP)
    assert (stored.headers, stored.client, stored.dropped_headers) == ({}, {}, ())


def test_a_named_header_is_stored_although_it_looks_like_a_credential():
    stored = read("/predict", {"X-Cache-Key": "7", "Cookie": "trimtab-1a=2b"}, kept_headers=("x-cache-key",))
    assert (stored.headers, stored.dropped_headers) == ({"x-cache-key": "7"}, ())


def test_only_an_allowed_webhook_is_accepted():
    webhooks = Webhooks(JobOptions(webhook_urls=("https://app.example/hooks",)), storage=Mock())
    assert webhooks.check_url("https://app.example/hooks/1") == "https://app.example/hooks/1"
    with pytest.raises(ApiError) as refusal:
        webhooks.check_url("https://other.example/hooks")
    assert refusal.value.code == "webhook_not_allowed"


@pytest.mark.parametrize("path", ["/v1/files", "/v1/batches"])
def test_without_keys_a_local_caller_may_not_list_and_is_told_the_flag(path):
    routes = BatchApi(JobOptions(), *[Mock()] * 4).routes()
    (route,) = (each for each in routes if each.method == "GET" and each.path.startswith(f"{path}{{"))
    request = make_mocked_request("GET", path, {"Host": "localhost", PEER_HEADER: "127.0.0.1"})
    with pytest.raises(ApiError, match="--jobs-operators local") as refusal:
        asyncio.run(route.handler(request))
    assert refusal.value.status == 403


@pytest.mark.parametrize(
    "headers", [{f"x-{number}": "a" for number in range(90)}, {"x-long": "a" * 58_000}], ids=["number", "size"]
)
def test_a_job_with_more_headers_than_envoy_accepts_is_refused(headers):
    with pytest.raises(ApiError) as refusal:
        read("/predict", headers)
    assert refusal.value.status == 431


@pytest.mark.parametrize("url", ["https://app.example/@ann?design=1", "https://app.example/?to=ann@example.org"])
def test_a_url_without_a_credential_is_stored(url):
    assert read("/predict", {"referer": url}).client == {"referer": url}
