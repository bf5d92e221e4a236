"""Real Gradio, called by `gradio_client`, in the manner of curl, and by Chromium."""

import json
import shutil

import pytest
from support.python_servers import REPLICAS, run_clients
from support.replicated import DEFAULTS, DIRECT, ONE_SLOT, SETUPS, client_urls, key_of

from hack.browser import DESKTOP_WIDTH, start_browser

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
        browser.open(urls[0], DESKTOP_WIDTH, height=1200)
        browser.wait_for("document.querySelector('#upload input[type=file]') !== null")
        browser.evaluate(f"{CHOOSE_FILE}({json.dumps(setup)})")
        browser.wait_for("document.querySelector('#upload a[download]') !== null")
        assert [append_and_download(browser) for _ in range(3)] == [setup, setup * 2, setup * 3]
