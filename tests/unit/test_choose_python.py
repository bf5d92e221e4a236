"""Which Python `.ci/run` uses, with stand-ins for the distribution's Python and for apt."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from support.eventually import PATIENCE_SECONDS

pytestmark = [pytest.mark.slow, pytest.mark.foreground]

SCRIPT = Path(__file__).parents[2] / "hack" / "choose-python.sh"
DISTRIBUTION = "./distribution"
FALLBACK = "python3"
WITHOUT_VENV = 'case "$2" in *venv*) exit 1; esac'
APT = f"""echo progress; [ "$1" = update ] || printf '#!/bin/sh\\n' >{DISTRIBUTION}; chmod -f +x {DISTRIBUTION} || :"""


def python_of_version(*version):
    return f'exec "{sys.executable}" -I -S -c "import sys; sys.version_info = {version}; ${{2/ensurepip, venv/sys}}"'


def choose_python(folder, python, *, user_id=0, apt=APT):
    for name in ("bash", "chmod"):
        (folder / name).symlink_to(shutil.which(name))
    for name, body in {DISTRIBUTION: python, "id": f"echo {user_id}", "apt-get": apt}.items():
        if body is not None:
            (folder / name).write_text(f"#!/usr/bin/env bash\n{body}\n")
            (folder / name).chmod(0o755)
    env = {"PATH": str(folder)}
    command = [SCRIPT, DISTRIBUTION]
    return subprocess.check_output(command, cwd=folder, env=env, text=True, timeout=PATIENCE_SECONDS).strip()


@pytest.mark.parametrize(
    ("version", "expected"),
    [((3, 10, 12), FALLBACK), ((3, 11, 2), DISTRIBUTION), ((3, 14, 1), DISTRIBUTION), ((3, 15, 0), FALLBACK)],
    ids=str,
)
def test_the_distributions_python_is_chosen_only_if_it_is_supported(tmp_path, version, expected):
    assert choose_python(tmp_path, python_of_version(*version)) == expected


@pytest.mark.parametrize("python", [None, WITHOUT_VENV], ids=["no Python", "no venv"])
def test_root_installs_the_distributions_python_and_venv(tmp_path, python):
    assert choose_python(tmp_path, python) == DISTRIBUTION


@pytest.mark.parametrize(
    "machine", [{"user_id": 1000}, {"apt": None}, {"apt": "exit 100"}], ids=["not root", "no apt", "apt fails"]
)
def test_the_python_on_the_path_is_chosen_if_venv_cannot_be_installed(tmp_path, machine):
    assert choose_python(tmp_path, WITHOUT_VENV, **machine) == FALLBACK
