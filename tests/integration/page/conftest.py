import shutil

import pytest

from hack.browser import start_browser


@pytest.fixture(scope="module")
def browser():
    """One Chromium tab for a module's tests, which can scroll, select and run scripts."""
    if not shutil.which("chromium"):
        pytest.skip("chromium is not installed: hack/tools.sh tests")
    with start_browser() as tab:
        yield tab
