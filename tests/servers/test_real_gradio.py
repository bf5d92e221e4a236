"""Real Gradio, called by `gradio_client`, in the manner of curl, and by Chromium."""

import json
import shutil

import pytest
from support.python_servers import REPLICAS, run_clients
from support.replicated import CLIENTS, DEFAULTS, DIRECT, ONE_SLOT, SETUPS, client_urls, key_of

from hack.browser import DESKTOP_WIDTH, start_browser
from lab.ports import free_port
from lab.serve import Serve

SERVER = "gradio"
CHOOSE_FILE = """(text => {
    const transfer = new DataTransfer();
    transfer.items.add(new File([text], 'input.txt'));
    const input = document.querySelector('#upload input[type=file]');
    input.files = transfer.files;
    input.dispatchEvent(new Event('change', {bubbles: true}));
})"""
DOWNLOAD = """(url => {
    const request = new XMLHttpRequest();
    request.open('GET', url, false);
    request.send();
    return request.responseText;
})"""
LINK = "document.querySelector('#download a[download]')?.href"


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


def check_page(browser, url, text):
    browser.open(url, DESKTOP_WIDTH, height=1200)
    browser.wait_for("document.querySelector('#upload input[type=file]') !== null")
    browser.evaluate(f"{CHOOSE_FILE}({json.dumps(text)})")
    browser.wait_for("document.querySelector('#upload a[download]') !== null")
    assert [append_and_download(browser) for _ in range(3)] == [text, text * 2, text * 3]


def append_and_download(browser):
    previous_link = json.dumps(browser.evaluate(LINK))
    browser.evaluate("document.querySelector('#append').click()")
    link = browser.wait_for(f"{LINK} !== {previous_link} && {LINK}")
    assert link.startswith(browser.evaluate("location.origin") + "/"), "the download bypasses the gateway"
    return browser.evaluate(f"{DOWNLOAD}({json.dumps(link)})").partition(":")[2]


@pytest.mark.skipif(not shutil.which("chromium"), reason="chromium is not installed: hack/tools.sh integration")
@pytest.mark.parametrize("setup", [DIRECT, DEFAULTS, ONE_SLOT])
def test_chromium_uploads_a_file_keeps_its_state_and_downloads_the_results(replicas, setup, tmp_path):
    with client_urls(setup, replicas, tmp_path) as urls, start_browser() as browser:
        check_page(browser, urls[0], setup)
