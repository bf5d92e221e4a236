"""Servers that start and drain behind a real Envoy."""

from uuid import uuid4

import pytest
from integration.gateway.model_fleet import Fleet, Handler, get, post
from support.eventually import eventually

from lab.serve import Serve

TASK = str(uuid4())


class TaskHandler(Handler):
    def do_POST(self):  # noqa: N802
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.path == "/tasks":
            self.reply(202, {"id": TASK})
        else:
            self.reply(200, {"server": self.server.name})


@pytest.fixture
def fleet(tmp_path):
    with Fleet(tmp_path) as made:
        yield made


def servers_of(send, gateway, path):
    return {send(gateway, path).json().get("server") for _ in range(10)}


@pytest.mark.parametrize(
    ("before", "after", "prefix", "taker"),
    [
        pytest.param("{old}", "{new}", "", "new", id="replaced"),
        pytest.param("{old}", "# none", "", None, id="the last server"),
        pytest.param("a={old}", "{new}", "/services/a", "new", id="with its service"),
    ],
)
def test_a_server_that_leaves_the_file_gets_only_its_follow_ups(fleet, before, after, prefix, taker):
    urls = {name: fleet.server(name, handler=TaskHandler).url for name in ("old", "new")}
    file = fleet.folder / "urls"
    file.write_text(before.format(**urls))
    gateway = fleet.enter_context(Serve(fleet.folder / "serve.log", f"--url-file={file}"))
    eventually(lambda: post(gateway, f"{prefix}/tasks").status_code == 202)
    file.write_text(after.format(**urls))
    eventually(lambda: servers_of(post, gateway, "/predict") == {taker}, describe=gateway.output)
    assert servers_of(get, gateway, f"/tasks/{TASK}") == servers_of(get, gateway, f"{prefix}/tasks/{TASK}") == {"old"}
    assert "drained" not in gateway.output()
    file.write_text(before.format(**urls))
    eventually(lambda: servers_of(post, gateway, f"{prefix}/predict") == {"old"}, describe=gateway.output)


def test_a_listed_server_gets_requests_only_once_its_health_route_passes(fleet):
    ready, loading = fleet.server("ready"), fleet.server("loading")
    loading.health_status = 503
    gateway = fleet.enter_context(Serve(fleet.folder / "serve.log", ready.url, loading.url))
    eventually(lambda: f"{loading.url} is starting" in gateway.output() and f"{ready.url} is up" in gateway.output())
    assert servers_of(post, gateway, "/predict") == {"ready"}
    assert f"{loading.url} is up" not in gateway.output()
    loading.health_status = 200
    eventually(lambda: "loading" in servers_of(post, gateway, "/predict"))
    assert f"{loading.url} is up: HTTP server" in gateway.output()
