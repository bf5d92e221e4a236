"""Requests as parts of combined calls."""

import json

from trimtab_gateway.combining.call import CombinedCall, Limits
from trimtab_gateway.combining.part import read_part
from trimtab_gateway.profiles.catalog import shipped_profiles
from trimtab_gateway.request.headers import Request

EMBEDDINGS = "/v1/embeddings"
MLFLOW = "/invocations"


def part(body, path=EMBEDDINGS, headers=None):
    headers = {":method": "POST", ":path": path, **(headers or {})}
    rules = [rule for rule in shipped_profiles().http.combine_rules if rule.matches(path.partition("?")[0])]
    lines = "\n".join(f"{name}:{value}" for name, value in headers.items()).encode()
    data = body if isinstance(body, bytes) else json.dumps(body).encode()
    return read_part(Request(headers, True), rules, lines, data)


def text(size_bytes):
    """Return a part with one text, which has this size in JSON."""
    return part({"input": "x" * (size_bytes - 2)})


def call_of(*parts):
    call = CombinedCall(parts[0], Limits())
    assert all(map(call.add, parts[1:]))
    return call
