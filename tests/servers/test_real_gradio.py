"""Real Gradio, called by `gradio_client`, in the manner of curl, and by Chromium."""

import shutil

import pytest
from support.gradio_page import check_page
from support.python_servers import REPLICAS, run_clients
from support.replicated import CLIENTS, DEFAULTS, DIRECT, ONE_SLOT, SETUPS, client_urls, key_of

from hack.browser import start_browser
from lab.ports import free_port
from lab.serve import Serve

SERVER = "gradio"


@pytest.mark.parametrize("setup", SETUPS)
@pytest.mark.parametrize("flow", ["gradio_session", "gradio_curl"])
def test_all_flows_succeed_and_every_replica_works(replicas, flow, setup, tmp_path):
    with client_urls(setup, replicas, tmp_path) as urls:
        assert run_clients(SERVER, flow, urls, tmp_path, key_of(setup)) == set(REPLICAS)


def test_a_named_service_works_although_gradios_links_lack_its_prefix(replicas, tmp_path):
    services = [f"app={','.join(replicas)}", f"other=http://127.0.0.1:{free_port()}"]
    with Serve(tmp_path / "serve.log", *services) as gateway:
        urls = [f"{gateway.url}/services/app/"] * CLIENTS
        assert run_clients(SERVER, "gradio_session", urls, tmp_path, "") == set(REPLICAS)
        with start_browser() as browser:
            check_page(browser, urls[0], "named")


@pytest.mark.skipif(not shutil.which("chromium"), reason="chromium is not installed: hack/tools.sh integration")
@pytest.mark.parametrize("setup", [DIRECT, DEFAULTS, ONE_SLOT])
def test_chromium_uploads_a_file_keeps_its_state_and_downloads_the_results(replicas, setup, tmp_path):
    with client_urls(setup, replicas, tmp_path) as urls, start_browser() as browser:
        check_page(browser, urls[0], setup)
