"""`--allow-origin`, in front of one server that allows every page and one that allows none."""

import pytest
import requests
from integration.gateway.model_fleet import Fleet, Handler, post
from support.eventually import PATIENCE_SECONDS, eventually

from lab.serve import Serve

pytestmark = pytest.mark.xdist_group("origins")
APP, OTHER, KEY = "https://app.example", "https://other.example", "sk-5be1c07a9d3f42e68b10"
ALLOW = "Access-Control-Allow-Origin"


class Opinionated(Handler):
    def reply(self, status, document):
        is_refused = self.server.name == "closed" and "Origin" in self.headers
        super().reply(403 if is_refused else status, document)

    def end_headers(self):
        if self.server.name == "open":
            self.send_header(ALLOW, "*")
        super().end_headers()


@pytest.fixture(scope="module")
def gateway(tmp_path_factory):
    with Fleet(tmp_path_factory.mktemp("origins")) as fleet:
        (fleet.folder / "keys").write_text(f"version: 2\nweb {KEY}\n")
        urls = [fleet.server(name, [name], Opinionated).url for name in ("open", "closed")]
        flags = ["--allow-origin=http://localhost:3000", "--allow-origin", "HTTPS://App.Example:443/"]
        flags += [f"--api-keys-file={fleet.folder / 'keys'}", "--jobs", f"--state-dir={fleet.folder}"]
        started = fleet.enter_context(Serve(fleet.folder / "log", *urls, *flags))
        eventually(lambda: started.output().count("is up") == 2)
        yield started


@pytest.mark.parametrize(("origin", "expected"), [(APP, (204, APP, "x-api-key")), (OTHER, (403, None, None))])
@pytest.mark.parametrize("path", ["/v1/chat/completions", "/v1/batches"])
def test_the_gateway_answers_preflights_itself(gateway, path, origin, expected):
    headers = {"Origin": origin, "Access-Control-Request-Method": "POST", "Access-Control-Request-Headers": "x-api-key"}
    response = requests.options(gateway.url + path, headers=headers, timeout=PATIENCE_SECONDS)
    allowed_headers = response.headers.get("Access-Control-Allow-Headers")
    assert (response.status_code, response.headers.get(ALLOW), allowed_headers) == expected


@pytest.mark.parametrize(
    ("model", "headers", "status"),
    [
        pytest.param("open", {}, 200, id="a server that allows all"),
        pytest.param("closed", {}, 200, id="a server that allows none"),
        pytest.param("missing", {}, 404, id="the picker's error"),
        pytest.param("open", {"X-Api-Key": "wrong"}, 401, id="Envoy's error"),
        pytest.param("open", {"Prefer": "respond-async"}, 202, id="a job"),
    ],
)
def test_only_an_allowed_page_gets_and_can_read_any_response(gateway, model, headers, status):
    allowed, other = (
        post(gateway, headers={"X-Api-Key": KEY, "Origin": each, **headers}, model=model) for each in (APP, OTHER)
    )
    assert (allowed.status_code, allowed.headers[ALLOW]) == (status, APP)
    assert (other.status_code, other.json()["error"]["code"], other.headers.get(ALLOW)) == (
        403,
        "origin_not_allowed",
        None,
    )
