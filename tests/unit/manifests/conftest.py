import shutil
import subprocess

import pytest


@pytest.fixture
def promtool(tmp_path):
    """Runs promtool in the test's folder."""
    program = shutil.which("promtool")
    if program is None:
        pytest.skip("promtool is not installed (it comes with prometheus)")

    def run(*arguments):
        return subprocess.run([program, *arguments], cwd=tmp_path, capture_output=True, text=True, check=False)

    return run
