"""Which Python `make` uses, with stand-ins for the Pythons and for micromamba."""

import shutil
import subprocess
from pathlib import Path

import pytest
from support.eventually import PATIENCE_SECONDS

pytestmark = [pytest.mark.slow, pytest.mark.foreground]

ROOT = Path(__file__).parents[2]
VERSION = (ROOT / ".python-version").read_text().strip()
RIGHT = f"echo Python {VERSION}.8"
OLDER = "echo Python 3.11.2"
NEWER = "echo Python 3.99.0"
UNSELECTED_SHIM = "echo 'pyenv: command not found' >&2; exit 127"
MICROMAMBA = 'echo progress; mkdir -p "$5"; echo "$*" >>"$HOME/installations"'


def choose_python(folder, programs):
    for name in ("bash", "dirname", "mkdir", "rm", "touch"):
        if not (folder / name).exists():
            (folder / name).symlink_to(shutil.which(name))
    for name, body in programs.items():
        (folder / name).write_text(f"#!/usr/bin/env bash\n{body}\n")
        (folder / name).chmod(0o755)
    env = {"PATH": str(folder), "HOME": str(folder)}
    script = ROOT / "hack" / "choose-python.sh"
    return subprocess.run([script], env=env, capture_output=True, text=True, timeout=PATIENCE_SECONDS, check=True)


@pytest.mark.parametrize(
    ("default", "expected"),
    [(RIGHT, "python3"), (OLDER, f"python{VERSION}"), (NEWER, f"python{VERSION}")],
    ids=["right", "older", "newer"],
)
def test_the_pinned_version_is_found_on_the_path(tmp_path, default, expected):
    programs = {"python3": default, f"python{VERSION}": RIGHT, "micromamba": MICROMAMBA}
    assert choose_python(tmp_path, programs).stdout == f"{expected}\n"
    assert not (tmp_path / "installations").exists()


def test_a_missing_version_is_installed_once(tmp_path):
    programs = {"python3": OLDER, f"python{VERSION}": UNSELECTED_SHIM, "micromamba": MICROMAMBA}
    for _ in range(2):
        assert choose_python(tmp_path, programs).stdout == f"{tmp_path}/.cache/trimtab/pythons/{VERSION}/bin/python\n"
    (installation,) = (tmp_path / "installations").read_text().splitlines()
    assert f"python={VERSION}" in installation.split()


@pytest.mark.parametrize("installers", [{}, {"micromamba": "exit 1"}], ids=["no installer", "it fails"])
def test_the_default_python_is_tried_with_a_warning_if_none_can_be_installed(tmp_path, installers):
    done = choose_python(tmp_path, {"python3": NEWER, **installers})
    assert done.stdout == "python3\n"
    assert f"Python {VERSION} is not on the PATH" in done.stderr
