"""What hack/tools.sh, the first step of `make demo`, does for a user who is not root."""

import shutil
import subprocess
from pathlib import Path

SCRIPT = Path(__file__).parents[3] / "hack" / "tools.sh"


def run_as_user(folder, *programs):
    """Run the script with only these programs in PATH. Each of them fails if it is called."""
    for name, body in {"id": "echo 1000", **dict.fromkeys(programs, "exit 99")}.items():
        (folder / name).write_text(f"#!/bin/sh\n{body}\n")
        (folder / name).chmod(0o755)
    command = [shutil.which("bash"), SCRIPT]
    return subprocess.run(command, env={"PATH": str(folder)}, capture_output=True, text=True, timeout=30, check=False)


def test_user_who_has_the_tools_needs_no_root(tmp_path):
    result = run_as_user(tmp_path, "prometheus", "redis-server")
    assert (result.returncode, result.stderr) == (0, "")


def test_debian_user_gets_the_command_that_installs_what_is_missing(tmp_path):
    result = run_as_user(tmp_path, "apt-get", "redis-server")
    assert result.returncode == 1
    assert result.stderr.endswith("sudo apt-get install --no-install-recommends prometheus\n")


def test_user_without_apt_is_told_which_programs_to_install(tmp_path):
    result = run_as_user(tmp_path)
    assert result.returncode == 1
    assert "missing prometheus redis-server" in result.stderr
    assert "apt-get" not in result.stderr
