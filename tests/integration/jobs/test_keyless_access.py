"""What callers without API keys may do with other callers' jobs, through real Envoy."""

import pytest
from support.eventually import eventually

STRANGERS = (
    {"X-Forwarded-For": "192.0.2.7"},
    {"X-Forwarded-For": "127.0.0.1", "X-Trimtab-Peer": "127.0.0.1"},
    {"X-Forwarded-Proto": "http"},
    {"Host": "models.example"},
    {"Origin": "https://news.example"},
)


@pytest.mark.parametrize(
    ("who", "flags", "operators"),
    [
        pytest.param(None, [], [], id="default"),
        pytest.param("local", [], [{}], id="local"),
        pytest.param("local", ["--trusted-proxies=127.0.0.1"], [{}], id="trusted proxy"),
        pytest.param("ALL", [], [{}, *STRANGERS], id="all"),
    ],
)
def test_only_operators_learn_ids_and_anyone_can_use_one(serve, server, who, flags, operators):
    client = serve(server.url, *flags, operators=who)
    file_id = client.call("POST", "/v1/files", files={"file": b"{}"}).json()["id"]
    location = client.submit("/status/400")
    job_id = client.wait(location)["id"]
    eventually(lambda: (client.call("GET", "/trimtab/services").json()["jobs"] or {}).get("failures"))
    for headers in ({}, *STRANGERS):
        for path in ("/trimtab/jobs", "/trimtab/services"):
            assert (job_id in client.call("GET", path, headers).text) == (headers in operators), (path, headers)
        assert client.call("GET", location, headers).ok
        assert (file_id in client.call("GET", "/v1/files", headers).text) == (headers in operators)
        assert client.call("GET", "/v1/batches", headers).ok == (headers in operators)
        assert client.call("GET", f"/v1/files/{file_id}/content", headers).ok
    client.call("POST", "/predict")
    assert not any("X-Trimtab-Peer" in request.headers for request in server.requests)
