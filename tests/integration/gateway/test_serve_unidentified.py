"""Through a real Envoy: servers that ignore the model's name never answer for another model."""

import pytest
from integration.gateway.model_fleet import Fleet, Handler, post
from support.eventually import eventually

from lab.ports import free_port
from lab.serve import Serve

pytestmark = pytest.mark.integration

CHAT = "/v1/chat/completions"


class LlamaCpp(Handler):
    """Lists the model that it is named after."""

    path_of_list = "/v1/models"
    owner = "llamacpp"

    def do_GET(self):  # noqa: N802
        server = self.server
        if self.path != self.path_of_list:
            self.reply(200 if self.path == "/health" else 404, {})
        elif server.api_key and self.headers["Authorization"] != f"Bearer {server.api_key}":
            self.reply(401, {})
        else:
            self.reply(200, {"data": [{"id": server.name, "owned_by": self.owner}]})


class Infinity(LlamaCpp):
    path_of_list = "/models"
    owner = "infinity"

    def do_GET(self):  # noqa: N802
        if self.path == "/openapi.json":
            self.reply(200, {"info": {"title": "Infinity"}, "paths": {"/embeddings": {}, "/models": {}}})
        else:
            super().do_GET()


@pytest.fixture
def fleet(tmp_path):
    with Fleet(tmp_path) as made:
        yield made


def start(fleet, name, handler, api_key=""):
    server = fleet.server(name, handler=handler)
    server.api_key = api_key
    return server.url


def serve(fleet, *arguments):
    return fleet.enter_context(Serve(fleet.folder / "serve.log", *arguments))


def answers(gateway, path, model, count=8):
    """Return the servers that have answered, or else the statuses."""
    responses = [post(gateway, path, model=model) for _ in range(count)]
    return {each.json()["server"] if each.ok else each.status_code for each in responses}


@pytest.mark.parametrize("api_key", ["", "secret"], ids=["open", "with a key"])
def test_infinity_servers_are_routed_by_their_own_lists(fleet, api_key):
    (keys := fleet.folder / "keys").write_text("secret")
    urls = [start(fleet, name, Infinity, api_key) for name in ("bge", "e5")]
    gateway = serve(fleet, *urls, f"--models-key-file={keys}")
    assert [answers(gateway, "/embeddings", model) for model in ("bge", "e5")] == [{"bge"}, {"e5"}]
    assert answers(gateway, "/embeddings", "other", 1) == {404}


def test_infinity_replicas_accept_any_name(fleet):
    gateway = serve(fleet, start(fleet, "bge", Infinity), start(fleet, "bge", Infinity))
    assert answers(gateway, "/embeddings", "placeholder") == {"bge"}


@pytest.mark.parametrize(
    ("handler", "path", "api_key"),
    [
        pytest.param(LlamaCpp, CHAT, None, id="llama.cpp has not started"),
        pytest.param(LlamaCpp, CHAT, "secret", id="llama.cpp needs a key"),
        pytest.param(Infinity, "/embeddings", None, id="Infinity has not started"),
        pytest.param(Infinity, "/embeddings", "secret", id="Infinity needs a key"),
    ],
)
def test_an_unlisted_model_gets_503_beside_an_unidentified_server(fleet, handler, path, api_key):
    unidentified = start(fleet, "b", handler, api_key) if api_key else f"http://127.0.0.1:{free_port()}"
    gateway = serve(fleet, start(fleet, "a", handler), unidentified)
    assert answers(gateway, path, "a") == {"a"}
    response = post(gateway, path, model="b")
    assert response.status_code == 503
    assert unidentified in response.json()["error"]["message"]
    assert ("--models-key-file" in response.text) == bool(api_key)


def test_a_named_service_accepts_any_name_while_a_replica_has_not_started(fleet):
    gateway = serve(fleet, f"chat={start(fleet, 'a', LlamaCpp)},http://127.0.0.1:{free_port()}")
    assert answers(gateway, CHAT, "placeholder") == {"a"}


@pytest.mark.parametrize("handler", [LlamaCpp, Infinity])
def test_servers_whose_lists_all_need_a_key_serve_as_one_service(fleet, handler):
    gateway = serve(fleet, *(start(fleet, name, handler, "secret") for name in "ab"))
    assert answers(gateway, CHAT, "any", 20) == {"a", "b"}
    eventually(lambda: "--models-key-file" in gateway.output(), describe=gateway.output)
