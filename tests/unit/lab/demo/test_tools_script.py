"""What hack/tools.sh, the first step of `make example`, `demo` and `test`, does with stand-ins for the installers."""

import shutil
import subprocess
from pathlib import Path

import pytest
from support.eventually import PATIENCE_SECONDS

pytestmark = pytest.mark.foreground

ROOT = Path(__file__).parents[4]
BASE_PROGRAMS = ("bash", "cat", "chmod", "dirname", "ln", "make", "mkdir", "mv", "rm", "timeout", "uname")
FAILS = "exit 99"


def creates(folder, programs, body="echo works"):
    """Return shell code that writes these programs into a folder."""
    write = rf"printf '#!/bin/sh\n{body}\n' >$name; chmod +x $name"
    return f'mkdir -p "{folder}" && cd "{folder}" && for name in {programs}; do {write}; done'


APT_PROGRAMS = "prometheus promtool redis-server redis-cli"
APT = {"apt-get": "", "apt-cache": "", "dpkg-deb": creates("$3/usr/bin", APT_PROGRAMS)}
CONDA = creates("$5/bin", "prometheus redis-server redis-cli")


class Machine:
    """A clone, and a PATH with only the base system and the given stand-ins. The user is not root."""

    def __init__(self, folder):
        self.clone = folder / "a clone"
        self.installed = self.clone / "build/tools/bin"
        self._programs = folder / "bin"
        self._log = folder / "calls"
        (self.clone / "hack").mkdir(parents=True)
        for name in (".python-version", "Makefile", "hack/choose-python.sh", "hack/pythons.sh", "hack/tools.sh"):
            shutil.copy(ROOT / name, self.clone / name)
        self._programs.mkdir()
        for name in BASE_PROGRAMS:
            (self._programs / name).symlink_to(shutil.which(name))
        self.add({"id": "echo 1000", "sudo": FAILS})

    def add(self, programs):
        for name, body in programs.items():
            (self._programs / name).write_text(f'#!/bin/sh\necho {name} "$@" >>{self._log}\n{body}\n')
            (self._programs / name).chmod(0o755)

    def run(self, *command):
        self._log.write_text("")
        env = {"PATH": str(self._programs), "HOME": str(self.clone.parent)}
        result = subprocess.run(
            command, cwd=self.clone, env=env, capture_output=True, text=True, timeout=PATIENCE_SECONDS, check=False
        )
        assert not self.calls_of("sudo")
        return result

    def calls_of(self, program):
        return [line for line in self._log.read_text().splitlines() if line.split()[0] == program]


@pytest.fixture
def machine(tmp_path):
    return Machine(tmp_path)


def test_user_who_has_the_tools_needs_no_root(machine):
    machine.add({"prometheus": FAILS, "redis-server": FAILS})
    result = machine.run("hack/tools.sh")
    assert (result.returncode, result.stderr) == (0, "")


@pytest.mark.parametrize(
    "installers",
    [
        pytest.param(APT | {"conda": FAILS}, id="apt"),
        *(pytest.param({name: CONDA}, id=name) for name in ("micromamba", "mamba", "conda")),
        pytest.param({"apt-get": FAILS, "conda": CONDA}, id="conda after apt has failed"),
    ],
)
def test_user_gets_the_servers_in_the_clone_once(machine, installers):
    machine.add(installers)
    assert machine.run("hack/tools.sh").returncode == 0
    for program in ("prometheus", "redis-server", "redis-cli"):
        assert machine.run(machine.installed / program).stdout == "works\n"
    machine.add(dict.fromkeys(installers, FAILS))
    assert machine.run("hack/tools.sh").returncode == 0


def test_promtool_is_downloaded_where_it_is_a_package_of_its_own(machine):
    machine.add(APT | {"apt-cache": "echo promtool"})
    machine.run("hack/tools.sh")
    assert machine.calls_of("apt-get")[-1].endswith(" promtool")


@pytest.mark.parametrize(
    "fault",
    [{"apt-get": FAILS}, {"dpkg-deb": FAILS}, {"dpkg-deb": creates("$3/usr/bin", APT_PROGRAMS, FAILS)}],
    ids=["download", "unpacking", "start"],
)
def test_a_failed_installation_is_reported_and_redone(machine, fault):
    machine.add(APT | fault)
    result = machine.run("hack/tools.sh")
    assert result.returncode == 1
    assert "cannot install prometheus redis-server" in result.stderr
    assert not machine.installed.exists()
    machine.add(APT)
    assert machine.run("hack/tools.sh").returncode == 0


def test_root_gets_the_packages_of_the_system(machine):
    machine.add({"id": "echo 0", "apt-get": creates("${0%/*}", APT_PROGRAMS)})
    assert machine.run("hack/tools.sh", "tests").returncode == 0
    assert machine.calls_of("apt-get")[-1].endswith(" gcc libc6-dev prometheus redis-server")
    assert not machine.installed.exists()


@pytest.mark.parametrize(
    ("target", "packages"),
    [("demo", ["python3-venv"]), ("example", ["python3-venv", "curl"]), ("test", ["python3-venv", "gcc libc6-dev"])],
)
def test_make_names_all_missing_prerequisites_before_any_download(machine, target, packages):
    machine.add(APT | {"python3": 'case "$2" in *venv*) exit 1; esac'})
    result = machine.run("make", "--jobs=2", target)
    assert result.returncode != 0
    assert [package for package in packages if f"(apt-get install {package})" not in result.stderr] == []
    assert not machine.calls_of("apt-get")


def test_user_without_an_installer_is_told_which_programs_to_install(machine):
    result = machine.run("make", "test")
    assert result.returncode != 0
    for missing in ("Python 3.14", "promtool", "a C compiler", "prometheus redis-server (or micromamba"):
        assert f"  - {missing}" in result.stderr
    assert "apt-get" not in result.stderr
