"""Concurrent ComfyUI clients get their own images, although all replicas give their files the same names."""

import itertools
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from uuid import uuid4

import pytest
import requests
from support.comfyui_client import ComfyClient
from support.eventually import PATIENCE_SECONDS, eventually
from support.replicated import APPLICATION_KEY, SETUPS, client_urls, headers_of

from lab.clients.key_roles import call, hung_picker
from lab.ports import free_port
from lab.process import Process, http_ready
from lab.serve import Serve

FLOWS = (ComfyClient.render_by_polling, ComfyClient.render_from_upload, ComfyClient.render_by_socket)
COLORS = itertools.count(1)


@pytest.fixture(scope="module")
def replicas(tmp_path_factory):
    log = tmp_path_factory.mktemp("comfyui") / "log"
    urls = {port: f"http://127.0.0.1:{port}" for port in (free_port() for _ in range(3))}
    with ExitStack() as stack:
        for port, url in urls.items():
            command = [sys.executable, "-m", "lab.mocks.comfyui", str(port)]
            stack.enter_context(Process.start("comfyui", command, log=log, ready=http_ready(f"{url}/system_stats")))
        yield list(urls.values())


def check_images(urls, make_headers):
    """Run each flow on all clients at once. Every second client uses the routes below `/api`."""

    def run_client(url, prefix):
        for flow in FLOWS:
            color = next(COLORS)
            assert flow(ComfyClient(url + prefix, make_headers()), color) == color, flow.__name__

    with ThreadPoolExecutor(len(urls)) as threads:
        list(threads.map(run_client, urls, itertools.cycle(("", "/api"))))


def count_prompts(url):
    return len(requests.get(f"{url}/history", timeout=PATIENCE_SECONDS).json())


@pytest.mark.parametrize("setup", SETUPS)
def test_clients_without_a_session_get_their_own_images(replicas, setup, tmp_path):
    with client_urls(setup, replicas, tmp_path) as urls:
        check_images(urls, lambda: headers_of(setup))


@pytest.mark.parametrize("setup", SETUPS)
def test_clients_with_a_session_for_each_flow_get_their_own_images_from_all_replicas(replicas, setup, tmp_path):
    before = {url: count_prompts(url) for url in replicas}
    with client_urls(setup, replicas, tmp_path) as urls:
        check_images(urls, lambda: headers_of(setup) | {"X-Session-Id": str(uuid4())})
    assert [url for url in replicas if count_prompts(url) > before[url]] == replicas


@pytest.mark.parametrize(("count", "view_code"), [(1, ""), (3, "no_server")], ids=["one replica", "three"])
def test_without_the_picker_no_listing_passes_and_no_file_is_guessed(replicas, count, view_code, tmp_path):
    limited_key = APPLICATION_KEY.replace("app", "limited")
    (tmp_path / "keys").write_text(f"version: 2\napp {APPLICATION_KEY}\nlimited {limited_key} models=other\n")
    with Serve(tmp_path / "log", *replicas[:count], f"--api-keys-file={tmp_path / 'keys'}") as gateway:
        config = Path(Path(f"/proc/{gateway.envoy_pid()}/cmdline").read_text().split("\0")[2])
        eventually(lambda: "history" in config.with_name("picker_approval.json").read_text())
        with hung_picker(gateway, limited_key):
            assert call(gateway, APPLICATION_KEY, "GET /history").code == "picker_unavailable"
            assert call(gateway, APPLICATION_KEY, "GET /view?filename=a.png").code == view_code
