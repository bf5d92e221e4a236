"""Through a real Envoy: a repeatable request survives its server, and no request runs more than twice."""

import json
import uuid
from collections import defaultdict

import pytest
import requests
from integration.gateway.model_fleet import Fleet, Handler
from support.eventually import PATIENCE_SECONDS, eventually

from lab.serve import Serve

pytestmark = pytest.mark.integration

PROFILE = """
apiVersion: trimtab/v1
kind: ServerProfile
name: http
routes:
  - {class: inference, match: POST /infer, repeatable: true, stateField: sequence_id}
  - {class: inference, match: POST /render, refusesBeforeWork: true}
"""
SERVERS = 6
WITH_SIDE_EFFECTS = {
    "an unknown route": {"path": "/orders"},
    "a sequence": {"sequence_id": 7},
    "a large sequence": {"tensor": "0" * 2_000_000, "parameters": {"sequence_id": 7}},
}
PORTS_BY_REQUEST = defaultdict(list)


class Scripted(Handler):
    """Ends the attempts of a request with the faults that it lists, and any further one with 200."""

    def do_GET(self):  # noqa: N802
        self.reply(200 if self.path == "/health" else 404, {})

    def do_POST(self):  # noqa: N802
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        ports = PORTS_BY_REQUEST[body["name"]]
        outcome = [*body["faults"], 200][len(ports)]
        ports.append(self.server.server_address[1])
        if outcome == "reset":
            self.close_connection = True
        else:
            self.reply(outcome, {})


@pytest.fixture(params=["127.0.0.1", "localhost"])
def gateway(request, tmp_path_factory):
    """A new gateway for each test, because failover stops once four of the six servers have recently failed twice."""
    folder = tmp_path_factory.mktemp("failover")
    (folder / "profile.yaml").write_text(PROFILE)
    with Fleet(folder) as fleet:
        urls = [fleet.server("web", handler=Scripted).url.replace("127.0.0.1", request.param) for _ in range(SERVERS)]
        with Serve(folder / "serve.log", *urls, f"--profiles={folder / 'profile.yaml'}") as serve:
            eventually(lambda: serve.output().count(" is up") >= SERVERS, describe=serve.output)
            yield serve


def send(gateway, faults, path="/infer", **fields):
    """Return the response, and the number of servers that got the request."""
    name = uuid.uuid4().int
    body = {"name": name, "faults": faults, **fields}
    response = requests.post(gateway.url + path, json=body, timeout=PATIENCE_SECONDS)
    ports = PORTS_BY_REQUEST.pop(name)
    assert len(set(ports)) == len(ports)
    return response, len(ports)


@pytest.mark.parametrize("first", ["reset", 500, 429, 503])
def test_a_repeatable_request_is_retried_exactly_once(gateway, first):
    for second, status in ((200, 200), (500, 500), ("reset", 503)):
        response, servers = send(gateway, [first, second])
        assert (response.status_code, servers) == (status, 2)
        assert second != "reset" or response.json()["error"]["code"] == "server_unreachable"


def test_a_large_body_is_retried(gateway):
    assert send(gateway, ["reset"], tensor="0" * 5_000_000)[0].ok


@pytest.mark.parametrize(("fault", "status"), [("reset", 503), (500, 500), (503, 503)])
def test_a_request_with_side_effects_runs_once(gateway, fault, status):
    for name, options in WITH_SIDE_EFFECTS.items():
        response, servers = send(gateway, [fault], **options)
        assert (response.status_code, servers) == (status, 1), name


def test_a_request_with_side_effects_is_retried_after_a_refusal(gateway):
    refusals = [(429, options) for options in WITH_SIDE_EFFECTS.values()] + [(503, {"path": "/render"})]
    for status, options in refusals:
        response, servers = send(gateway, [status], **options)
        assert (response.status_code, servers) == (200, 2), (status, list(options))
