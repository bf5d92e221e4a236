"""Take screenshots of the dashboard in Chromium, with the controller's real decisions on synthetic metrics.

.venv/bin/python hack/dashboard_screenshots.py           # replaces docs/page.png
.venv/bin/python hack/dashboard_screenshots.py FOLDER    # every page at 360 and 1280 px, for review
"""

import itertools
import sys
from pathlib import Path

from browser import DESKTOP_WIDTH, PHONE_WIDTH, start_browser
from dashboard_example import example_history

from trimtab_controller.report.health import Health
from trimtab_controller.report.http import HttpServer
from trimtab_controller.report.metrics import Metrics

DOCS_IMAGE = Path(__file__).parents[1] / "docs/page.png"
DOCS_PAGE = "models/chat"
DOCS_HEIGHT = 904
"""The headline, the figures and two rows of charts."""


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
