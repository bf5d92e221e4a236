"""The README's commands work in a fresh clone of the last commit, for a user who has only its prerequisites."""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
NOBODY = 65534
AS_USER = {"user": NOBODY, "group": NOBODY, "extra_groups": []} if os.geteuid() == 0 else {}
TIMEOUT_SECONDS = 1200
PREREQUISITES = ("make", "curl", "cc", "gcc", "as", "ld", "ar", "ranlib")
"""The README's, with the programs that come with a C compiler."""
SERVER_PACKAGES = re.compile(r"Package: (prometheus|promtool|redis|redis-server|redis-tools)\n")
OWN_VARIABLES = ("MAKE", "MFLAGS", "PYTEST", "PYTHON", "XDG_", "HF_HOME", "PIP_CACHE_DIR", "TMPDIR", "ARGS")
"""Prefixes of the variables that belong to this run. The others may say how to reach the network."""
TESTS_OF_EACH_TOOL = (
    "tests/virtual_time/queue/test_virtual_redis.py",  # the oldest Redis, and the C compiler
    "tests/virtual_time/gateway/admission/test_admission_script.py",  # the distribution's Redis
    "tests/unit/manifests/test_alerts.py",  # promtool
)

pytestmark = pytest.mark.skipif(not shutil.which("apt-get"), reason="needs Debian or Ubuntu")


def run(*command, **options):
    """Return a command's output. `timeout` also ends the children of one that hangs."""
    argv = ["timeout", str(TIMEOUT_SECONDS), *command]
    done = subprocess.run(argv, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def find_python():
    """Return a Python that the user can run. That of the tests may be in root's home."""
    check = "import ensurepip, sys; sys.exit(sys.version_info < (3, 14))"
    for python in (Path(sys.executable).resolve(), Path("/usr/bin/python3")):
        if subprocess.run(["env", python, "-c", check], check=False, **AS_USER).returncode == 0:
            return python
    return pytest.skip("an ordinary user can run no Python 3.14 or later with venv")


def link_programs(folder):
    """Fill a folder with the programs that every Debian has, and the prerequisites."""
    packages = run("dpkg-query", "--show", "--showformat=${Essential} ${binary:Package}\n")
    files = run("dpkg-query", "--listfiles", "apt", *re.findall(r"^yes (.*)", packages, re.MULTILINE))
    names = re.findall(r"^(?:/usr)?/bin/(.+)", files, re.MULTILINE)
    folder.mkdir()
    for name in {*names, "awk", "gpgv", "which", *PREREQUISITES}:
        if program := shutil.which(name, path=os.defpath):
            (folder / name).symlink_to(program)
    (folder / "python3").symlink_to(find_python())


def write_apt_config(home):
    """Return a configuration in which apt sees a system without Prometheus and Redis."""
    entries = Path("/var/lib/dpkg/status").read_text().split("\n\n")
    (home / "status").write_text("\n\n".join(entry for entry in entries if not SERVER_PACKAGES.match(entry)))
    (home / "apt.conf").write_text(f'Dir::State::status "{home}/status";\n')
    return home / "apt.conf"


def create_user(home):
    """Prepare a home with a clone, and return the options that run a command there as its owner."""
    run("git", "clone", "--quiet", "--depth=1", ROOT.as_uri(), home / "trimtab")
    link_programs(home / "bin")
    env = {name: value for name, value in os.environ.items() if not name.startswith(OWN_VARIABLES)}
    env |= {"HOME": str(home), "PATH": str(home / "bin"), "APT_CONFIG": str(write_apt_config(home))}
    env |= {"USER": home.name, "LOGNAME": home.name}  # pytest names its temporary folder after the user
    if AS_USER:
        run("chown", "--recursive", "--no-dereference", f"{NOBODY}:{NOBODY}", home)
    return {"cwd": home / "trimtab", "env": env, **AS_USER}


@pytest.fixture(scope="module")
def user():
    with tempfile.TemporaryDirectory(prefix="trimtab-") as home:  # only its owner can enter `tmp_path`
        yield create_user(Path(home))


def test_make_example_needs_no_root(user):
    assert re.search("minimum replicas: .*2 -> 3", run("make", "example", **user))


def test_make_test_needs_no_root_and_skips_no_tool(user):
    output = run("make", "test", "NO_SKIPS=1", "PARALLEL=", f"PYTEST_ARGS={' '.join(TESTS_OF_EACH_TOOL)}", **user)
    assert " passed" in output
