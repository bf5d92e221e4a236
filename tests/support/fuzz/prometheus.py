"""A fake Prometheus without a network, whose response bodies go through the real parser."""

import io
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from random import Random
from typing import Any
from unittest import mock

import requests
from support.fuzz.cluster import PODS, pod_address
from support.fuzz.mutation import TEXTS, edge_case_value, mutate

SHARED = "http://prometheus:9090"
TEAM_SERVERS = tuple(f"http://theirs-{n}" for n in range(4))
_UTF_8 = [word for word in TEXTS if "\ud800" not in word]
_EDGE_CASE_SAMPLES = ("0", "-5", "NaN", "+Inf", "1.7976931348623157e308", "5e-324", "1000000000000", "0.5", "3")
type Response = tuple[int, bytes]
type Labels = dict[str, str]
_BY = re.compile(r"\bby \(([^)]*)\)")
_SELECTED = re.compile(r'\bservice=(~?)"((?:[^"\\]|\\.)*)"')
BENIGN_VALUES = {"team_rate": 10.0, "team_latency": 0.05, "team_in_flight": 1.0, "pod_cpu": 0.5}


@contextmanager
def patch_prometheus(respond: Callable[[str, str, float], Response]) -> Iterator[None]:
    """Patch `requests` so that `say(server, query, instant)` answers this process's Prometheus queries.

    Calls with positional arguments, which the controller does not make, still go to the network.
    """
    as_before = requests.Session.request

    def request(session: requests.Session, *args: Any, **options: Any) -> requests.Response:
        if args:
            return as_before(session, *args, **options)
        url, params = options["url"], options["params"]
        server, _, what = url.partition("/api/v1/")
        if what != "query":
            raise requests.ConnectionError("only queries are answered")
        status, body = respond(server, params["query"], float(params["time"]))
        response = requests.Response()
        response.status_code, response.raw = status, io.BytesIO(body)
        return response

    with mock.patch.object(requests.Session, "request", request):
        yield


def parse_query(query: str) -> tuple[tuple[str, ...], frozenset[str] | None]:
    """Return a query's grouping labels and the services that it selects by name, or None if it names none."""
    by, selected = _BY.search(query), _SELECTED.search(query)
    labels = tuple(name.strip() for name in by.group(1).split(",")) if by else ("service", "pod")
    if selected is None:
        return labels, None
    text = selected.group(2)
    return labels, frozenset(text.replace("\\", "").split("|") if selected.group(1) else [text])


def benign_value(query: str, at: float) -> str:
    """Return a well-behaved instance's sample value for a query."""
    if "timestamp(" in query:
        return str(at - 1.0)
    return str(next((value for name, value in BENIGN_VALUES.items() if name in query), 1.0))


def vector(rows: Sequence[tuple[Mapping[str, str], str]], at: float) -> dict[str, Any]:
    """Build a Prometheus instant-vector response."""
    result = [{"metric": labels, "value": [at, value]} for labels, value in rows]
    return {"status": "success", "data": {"resultType": "vector", "result": result}}


def encode_json(document: Any) -> bytes:
    """Encode a document as JSON, allowing `NaN` and lone surrogates."""
    return json.dumps(document).encode()


class FakePrometheus:
    """One Prometheus server shared by all teams, and several that belong to a single team.

    Args:
        policies: the number that determines each policy's pod addresses.
        hostile: the policies whose series may have any value, and whose pods also export series with forged labels.
    """

    def __init__(self, seed: int, policies: Mapping[str, int], hostile: frozenset[str]) -> None:
        # Servers are queried from several threads, so each needs its own generator to be reproducible.
        self._rngs = {server: Random(f"{seed} {server}") for server in (SHARED, *TEAM_SERVERS)}
        benign = {key.partition("/")[2] for key in policies if key not in hostile}
        # Series are identified by `service`, so skip hostile policies that share a well-behaved one's name.
        self._policies = {
            key: n for key, n in policies.items() if key not in hostile or key.partition("/")[2] not in benign
        }
        self._hostile = hostile
        self.fuzzed_responses = 0

    def __call__(self, server: str, query: str, at: float) -> Response:
        """Return the status code and body for a query."""
        labels, services = parse_query(query)
        value, rng = benign_value(query, at), self._rngs[server]
        rows: list[tuple[Mapping[str, str], str]] = []
        for key, number in self._policies.items():
            namespace, _, service = key.partition("/")
            if services is not None and service not in services:
                continue
            for n in range(1, PODS + 1):
                known = {
                    "service": service,
                    "namespace": namespace,
                    "pod": f"{service}-{n}",
                    "instance": f"{pod_address(number, n)}:80",
                }
                own = value if key not in self._hostile or rng.random() < 0.7 else rng.choice(_EDGE_CASE_SAMPLES)
                rows.append(({name: known.get(name, "x") for name in labels}, own))
            if self._hostile and rng.random() < 0.2:
                forged = {name: service if name == "service" else rng.choice(_UTF_8) for name in labels}
                rows.append((forged, rng.choice(_EDGE_CASE_SAMPLES)))
        self.fuzzed_responses += bool(self._hostile)
        document = vector(rows, at)
        return (200, encode_json(document)) if server == SHARED else fuzz_response(rng, document)


def fuzz_response(rng: Random, document: Any) -> Response:
    """Return a response from a team's own server, which is corrupted half of the time."""
    kind = rng.random()
    if kind < 0.5:
        return 200, encode_json(document)
    if kind < 0.95:
        return 200, encode_json(mutate(rng, document))
    if kind < 0.97:
        return rng.choice((204, 302, 400, 401, 404, 422, 429, 500, 503, 999)), encode_json(
            {"status": "error", "error": edge_case_value(rng)}
        )
    body = encode_json(document)
    return 200, rng.choice(
        (
            b"",
            b"\xff\xfe",
            b"[" * 100_000,
            body[: len(body) // 2],
            body + b"}",
            body.replace(b'"1.0"', b"NaN"),
            b"<html>",
        )
    )
