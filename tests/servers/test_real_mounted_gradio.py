"""A real Gradio that is mounted in FastAPI. Only `--sticky` keeps its clients on their servers."""

import shutil
from contextlib import contextmanager

import pytest
from support.eventually import eventually
from support.gradio_page import check_page
from support.python_servers import REPLICAS, run_clients
from support.replicated import CLIENTS

from hack.browser import start_browser
from lab.serve import Serve

SERVER = "mounted-gradio"


@contextmanager
def app_url(replicas, sticky, folder):
    with Serve(folder / "serve.log", *replicas, "--sticky", sticky) as gateway:
        eventually(lambda: all(f"{url} is up" in gateway.output() for url in replicas))
        yield f"{gateway.url}/ui"


@pytest.mark.parametrize("flow", ["gradio_session", "gradio_curl"])
def test_with_a_cookie_all_flows_succeed_and_every_replica_works(replicas, flow, tmp_path):
    with app_url(replicas, "cookie", tmp_path) as url:
        assert run_clients(SERVER, flow, [url] * CLIENTS, tmp_path) == set(REPLICAS)


def test_all_flows_from_one_address_succeed_on_one_replica(replicas, tmp_path):
    with app_url(replicas, "address", tmp_path) as url:
        assert len(run_clients(SERVER, "gradio_session", [url] * CLIENTS, tmp_path)) == 1


@pytest.mark.skipif(not shutil.which("chromium"), reason="chromium is not installed: hack/tools.sh integration")
def test_chromium_uploads_a_file_keeps_its_state_and_downloads_the_results(replicas, tmp_path):
    with app_url(replicas, "cookie", tmp_path) as url, start_browser() as browser:
        check_page(browser, f"{url}/", "mounted")
