"""`make cluster` installs the control plane once, recovers from an interruption, and says what is missing."""

import shutil
import subprocess
from pathlib import Path

import pytest

from lab.cluster.binaries import SCALED_OBJECT_CRD, find_binaries

pytestmark = [pytest.mark.slow, pytest.mark.foreground]

SCRIPT = Path(__file__).parents[2] / "hack" / "cluster.sh"
SYSTEM_TOOLS = ("bash", "chmod", "cmp", "cp", "dirname", "flock", "ln", "mkdir", "mv", "rm", "sed", "touch")

INSTALLER = """\
#!/bin/sh
# Stands in for micromamba: records the call, and fails after creating the programs if $INTERRUPT is set.
echo "$*" >> "$HOME/calls"
while [ "$1" != --prefix ]; do shift; done
[ ! -e "$2" ] || exit 9
mkdir -p "$2/bin"
for program in etcd kube-apiserver kube-controller-manager kubectl helm; do
    touch "$2/bin/$program" && chmod +x "$2/bin/$program"
done
[ -z "$INTERRUPT" ]
"""


class Machine:
    """An empty home folder, and a PATH with nothing but basic tools."""

    def __init__(self, home):
        self.home = home
        self.environ = {"HOME": str(home), "PATH": str(home / "bin")}
        (home / "bin").mkdir()
        for tool in SYSTEM_TOOLS:
            if path := shutil.which(tool):
                (home / "bin" / tool).symlink_to(path)

    def add_installer(self, name="micromamba"):
        (self.home / "bin" / name).write_text(INSTALLER)
        (self.home / "bin" / name).chmod(0o755)

    def run(self, **variables):
        return subprocess.run([SCRIPT], env=self.environ | variables, capture_output=True, text=True, check=False)

    def installer_calls(self):
        calls = self.home / "calls"
        return calls.read_text().splitlines() if calls.exists() else []


@pytest.fixture
def machine(tmp_path):
    return Machine(tmp_path)


def create_assets(folder, *programs):
    folder.mkdir()
    for program in programs:
        (folder / program).touch(mode=0o755)
    return folder


@pytest.mark.parametrize("installer", ["micromamba", "mamba", "conda"])
def test_pinned_packages_are_installed_where_the_tests_look(machine, installer):
    machine.add_installer(installer)
    result = machine.run()
    assert result.returncode == 0, result.stderr
    (call,) = machine.installer_calls()
    channel, packages = call.split(" conda-forge ")
    assert channel.endswith("--override-channels --channel")
    assert packages.split() == (SCRIPT.parent / "constraints" / "cluster.txt").read_text().split()
    found = find_binaries(machine.environ)
    assert found.helm == str(found.folder / "helm")
    assert found.definitions == [found.folder / SCALED_OBJECT_CRD.name]


@pytest.mark.skipif(shutil.which("flock") is None, reason="flock is not installed")
def test_concurrent_runs_install_once(machine):
    machine.add_installer()
    processes = [subprocess.Popen([SCRIPT], env=machine.environ, stdout=subprocess.DEVNULL) for _ in range(4)]
    assert [process.wait() for process in processes] == [0] * 4
    assert len(machine.installer_calls()) == 1


def test_an_interrupted_installation_is_not_used_and_is_redone(machine):
    machine.add_installer()
    assert machine.run(INTERRUPT="1").returncode == 1
    assert find_binaries(machine.environ) == "no kube-apiserver found; run `make cluster`"
    assert machine.run().returncode == 0
    assert find_binaries(machine.environ).has_controllers


def test_an_outdated_crd_is_replaced_without_reinstalling(machine):
    machine.add_installer()
    machine.run()
    (installed,) = find_binaries(machine.environ).definitions
    installed.write_text("outdated")
    machine.run()
    assert installed.read_text() == SCALED_OBJECT_CRD.read_text()
    assert len(machine.installer_calls()) == 1


def test_without_an_installer_it_fails_and_says_what_to_install(machine):
    result = machine.run()
    assert result.returncode == 1
    assert "no micromamba, mamba or conda on PATH" in result.stderr
    assert "KUBEBUILDER_ASSETS" in result.stderr
    assert "kubernetes-server=" in result.stderr


def test_kubebuilder_assets_are_used_unchanged_with_a_warning_for_what_they_lack(machine, tmp_path):
    machine.add_installer()
    assets = create_assets(tmp_path / "assets", "etcd", "kube-apiserver", "kubectl")
    result = machine.run(KUBEBUILDER_ASSETS=str(assets))
    assert (result.returncode, result.stdout) == (0, f"cluster: ready in {assets}\n")
    assert "no kube-controller-manager" in result.stderr
    assert "no helm" in result.stderr
    assert sorted(file.name for file in assets.iterdir()) == ["etcd", "kube-apiserver", "kubectl"]
    assert not machine.installer_calls()


def test_kubebuilder_assets_without_an_api_server_are_an_error(machine, tmp_path):
    machine.add_installer()
    result = machine.run(KUBEBUILDER_ASSETS=str(create_assets(tmp_path / "assets", "etcd")))
    assert result.returncode == 1
    assert "has no kube-apiserver, kubectl" in result.stderr
    assert not machine.installer_calls()
