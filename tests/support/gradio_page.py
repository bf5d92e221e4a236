"""Operates the page of `servers/apps/gradio_app.py` in Chromium."""

import json

from hack.browser import DESKTOP_WIDTH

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
