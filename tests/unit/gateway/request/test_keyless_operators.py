"""Without API keys, only a direct caller on the gateway's machine is an operator."""

import pytest

from trimtab_gateway.dashboard.jobs import hide_ids
from trimtab_gateway.request.operators import PEER_HEADER, Operators

LOCAL = "127.0.0.1"
FROM_ENVOY = {PEER_HEADER: LOCAL, "x-forwarded-for": LOCAL, "x-forwarded-proto": "http"}
DIRECT = {
    "curl": ({}, LOCAL),
    "IPv6": ({"host": "[::1]:10000"}, "::1"),
    "dual stack": ({"host": "127.0.0.1"}, "::ffff:127.0.0.1"),
    "capitals": ({"host": "LocalHost.:10000"}, LOCAL),
    "own page": ({"origin": "http://localhost:10000"}, LOCAL),
    "through Envoy": (FROM_ENVOY, ""),
}
INDIRECT = {
    "another machine": ({}, "192.0.2.7"),
    "another machine through Envoy": ({PEER_HEADER: "192.0.2.7"}, LOCAL),
    "another machine that imitates Envoy": (FROM_ENVOY, "192.0.2.7"),
    "the same behind a local proxy": (FROM_ENVOY | {"x-forwarded-for": "192.0.2.7"}, LOCAL),
    "proxy before Envoy": (FROM_ENVOY | {PEER_HEADER: f"{LOCAL}  https"}, ""),
    "unknown peer": ({}, ""),
    "DNS rebinding": ({"host": "localhost.example:10000"}, LOCAL),
    "page on another port": ({"origin": "http://localhost:3000"}, LOCAL),
    "sandboxed page": ({"origin": "null"}, LOCAL),
    **{
        name: ({name: LOCAL}, LOCAL)
        for name in ("forwarded", "via", "x-forwarded-for", "x-real-ip", "cf-connecting-ip")
    },
}


@pytest.mark.parametrize("name", [*DIRECT, *INDIRECT])
def test_only_a_direct_caller_is_a_local_operator(name):
    headers, peer = (DIRECT | INDIRECT)[name]
    admitting = {each for each in Operators if each.includes({"host": "localhost:10000"} | headers, peer)}
    assert admitting == ({"all", "local"} if name in DIRECT else {"all"})


def test_other_viewers_of_the_dashboard_see_neither_ids_nor_errors():
    row = {"id": "secret", "batch": "secret", "error": "secret", "last_error": "secret", "status_code": 500}
    document = hide_ids({"failures": [row], "batches": [row]})
    assert "secret" not in str(document)
    assert document["failures"][0]["status_code"] == 500
