"""Take screenshots of the dashboard in Chromium, with the controller's real decisions on synthetic metrics.

.venv/bin/python hack/dashboard_screenshots.py           # replaces docs/page.png
.venv/bin/python hack/dashboard_screenshots.py FOLDER    # every page at 360 and 1280 px, for review
"""

from __future__ import annotations

import base64
import itertools
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from dashboard_example import example_history
from websocket import WebSocket, create_connection

from trimtab_controller.report.health import Health
from trimtab_controller.report.http import HttpServer
from trimtab_controller.report.metrics import Metrics

DOCS_IMAGE = Path(__file__).parents[1] / "docs/page.png"
DOCS_PAGE = "models/chat"
DOCS_HEIGHT = 822
"""The headline, the figures and two rows of charts."""
PHONE_WIDTH = 360
DESKTOP_WIDTH = 1280
TIMEOUT_SECONDS = 60.0
POLL_SECONDS = 0.1


class Browser:
    """One Chromium tab, controlled through the DevTools protocol. A window cannot be as narrow as a phone."""

    def __init__(self, connection: WebSocket) -> None:
        self._connection = connection
        self._ids = itertools.count()
        self._session: dict[str, str] = {}
        target = self._call("Target.createTarget", url="about:blank")
        self._session = self._call("Target.attachToTarget", flatten=True, **target)

    def screenshot(self, url: str, width: int, height: int | None = None) -> bytes:
        """Return a page as a PNG image, by default at its full height. Fail if it scrolls sideways."""
        self._resize(width, 400)
        self._call("Page.navigate", url="about:blank")
        self._call("Page.navigate", url=url)
        for _ in _polls():
            if self._evaluate("document.querySelector('main > *') !== null"):
                break
        if self._evaluate("document.documentElement.scrollWidth") > width:
            raise RuntimeError(f"{url} overflows at {width} px")
        self._resize(width, height or self._evaluate("document.documentElement.scrollHeight"))
        return base64.b64decode(self._call("Page.captureScreenshot")["data"])

    def _resize(self, width: int, height: int) -> None:
        """Set the size of the viewport."""
        self._call("Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False)

    def _evaluate(self, expression: str) -> Any:
        """Return the value of a JavaScript expression in the page."""
        return self._call("Runtime.evaluate", expression=expression)["result"].get("value")

    def _call(self, method: str, **params: object) -> Any:
        """Send a DevTools command and return its result."""
        request_id = next(self._ids)
        self._connection.send(json.dumps({"id": request_id, "method": method, "params": params, **self._session}))
        while (reply := json.loads(self._connection.recv())).get("id") != request_id:
            pass
        if "error" in reply:
            raise RuntimeError(f"{method}: {reply['error']}")
        return reply["result"]


def _polls() -> Iterator[None]:
    """Yield at short intervals, and raise after the timeout."""
    for _ in range(round(TIMEOUT_SECONDS / POLL_SECONDS)):
        yield
        time.sleep(POLL_SECONDS)
    raise TimeoutError("Chromium did not become ready")


@contextmanager
def start_browser() -> Iterator[Browser]:
    """Run a headless Chromium with a temporary profile."""
    command = ["chromium", "--headless", "--remote-debugging-port=0", "--no-first-run"]
    command += ["--disable-gpu", "--hide-scrollbars", "--disable-lcd-text"]
    command += ["--disable-background-networking", "--disable-component-update", "--disable-sync", "--disable-quic"]
    command += ["--no-sandbox"] if os.geteuid() == 0 else []
    with (
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile,
        subprocess.Popen([*command, f"--user-data-dir={profile}"], stderr=subprocess.DEVNULL) as process,  # noqa: S603 - a fixed command
    ):
        try:
            address = Path(profile, "DevToolsActivePort")
            for _ in _polls():
                if address.exists() and len(address.read_text().split()) == 2:
                    break
            port, path = address.read_text().split()
            yield Browser(create_connection(f"ws://127.0.0.1:{port}{path}", TIMEOUT_SECONDS, suppress_origin=True))
        finally:
            process.terminate()


def main(folder: Path | None) -> None:
    """Write every page into `folder`, or only the image for the documentation if there is none."""
    history = example_history()
    server = HttpServer(("127.0.0.1", 0), Metrics(history), Health(15.0), history)
    server.start()
    url = f"http://127.0.0.1:{server.port}/#/"
    try:
        with start_browser() as browser:
            if folder is None:
                DOCS_IMAGE.write_bytes(browser.screenshot(url + DOCS_PAGE, DESKTOP_WIDTH, DOCS_HEIGHT))
                return
            folder.mkdir(parents=True, exist_ok=True)
            for page, width in itertools.product(("", *history.services), (PHONE_WIDTH, DESKTOP_WIDTH)):
                name = page.partition("/")[2] or "list"
                (folder / f"{name}-{width}.png").write_bytes(browser.screenshot(url + page, width))
    finally:
        server.stop()


if __name__ == "__main__":
    main(Path(sys.argv[1]) if len(sys.argv) > 1 else None)
