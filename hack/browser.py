"""Control a headless Chromium, for screenshots and for the tests of the documentation site."""

import base64
import itertools
import json
import os
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from websocket import WebSocket, create_connection

PHONE_WIDTH = 360
DESKTOP_WIDTH = 1280
TIMEOUT_SECONDS = 60.0
POLL_SECONDS = 0.1
KEYS = {"Tab": (9, ""), "Enter": (13, "\r")}
"""Each key's code, and the text that it types."""
SHIFT = 8
"""The DevTools protocol's bit for this modifier."""


class Browser:
    """One Chromium tab, controlled through the DevTools protocol. A window cannot be as narrow as a phone."""

    def __init__(self, connection: WebSocket) -> None:
        self._connection = connection
        self._ids = itertools.count()
        self._session: dict[str, str] = {}
        target = self._call("Target.createTarget", url="about:blank")
        self._session = self._call("Target.attachToTarget", flatten=True, **target)
        self._call("Emulation.setFocusEmulationEnabled", enabled=True)

    def navigate(self, url: str, width: int, height: int = 400) -> None:
        """Start loading a page in a viewport of this size."""
        self._resize(width, height)
        self._call("Page.navigate", url="about:blank")
        self._call("Page.navigate", url=url)

    def open(self, url: str, width: int, height: int = 400) -> None:
        """Load a page in a viewport of this size, and wait for its content. Fail if it scrolls sideways."""
        self.navigate(url, width, height)
        self.wait_for("document.readyState === 'complete' && document.querySelector('main > *') !== null")
        if self.evaluate("document.documentElement.scrollWidth") > width:
            raise RuntimeError(f"{url} overflows at {width} px")

    def screenshot(self, url: str, width: int, height: int | None = None) -> bytes:
        """Return a page as a PNG image, by default at its full height."""
        self.open(url, width)
        self._resize(width, height or self.evaluate("document.documentElement.scrollHeight"))
        return self.capture()

    def capture(self) -> bytes:
        """Return the viewport as a PNG image."""
        return base64.b64decode(self._call("Page.captureScreenshot")["data"])

    def type(self, text: str) -> None:
        """Type into the element that has the focus."""
        self._call("Input.insertText", text=text)
        self._call("Input.dispatchKeyEvent", type="keyUp", key=text[-1])

    def press(self, key: str, *, shift: bool = False) -> None:
        """Press and release one of `KEYS`."""
        code, text = KEYS[key]
        event = {"key": key, "windowsVirtualKeyCode": code, "modifiers": SHIFT if shift else 0}
        self._call("Input.dispatchKeyEvent", type="keyDown", text=text, **event)
        self._call("Input.dispatchKeyEvent", type="keyUp", **event)

    def reload(self) -> None:
        """Reload the page, and wait for its content."""
        self.evaluate("window.isOldPage = true")
        self._call("Page.reload")
        self.wait_for("!window.isOldPage && document.querySelector('main > *') !== null")

    def wait_for(self, expression: str) -> Any:
        """Return the value of a JavaScript expression once it is not empty."""
        return next(value for _ in _polls() if (value := self._evaluate_unless_navigating(expression)))

    def _evaluate_unless_navigating(self, expression: str) -> Any:
        """Return the value of an expression, or None if the page was replaced meanwhile, as by a redirect."""
        try:
            return self.evaluate(expression)
        except RuntimeError as error:
            if "navigated" in str(error):
                return None
            raise

    def _resize(self, width: int, height: int) -> None:
        """Set the size of the viewport."""
        self._call("Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False)

    def evaluate(self, expression: str) -> Any:
        """Return the value of a JavaScript expression in the page."""
        return self._call("Runtime.evaluate", expression=expression, returnByValue=True)["result"].get("value")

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
    """Run a headless Chromium with a temporary profile. It can reach only 127.0.0.1."""
    command = ["chromium", "--headless", "--remote-debugging-port=0", "--no-first-run"]
    command += ["--disable-gpu", "--hide-scrollbars", "--disable-lcd-text"]
    command += ["--disable-background-networking", "--disable-component-update", "--disable-sync", "--disable-quic"]
    command += ["--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]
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
            connection = create_connection(f"ws://127.0.0.1:{port}{path}", TIMEOUT_SECONDS, suppress_origin=True)
            with closing(connection):
                yield Browser(connection)
        finally:
            process.terminate()
