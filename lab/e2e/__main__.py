"""Build the images, then run the scenarios in namespaces of their own."""

import fcntl
import os
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

from lab.cluster.binaries import find_binaries
from lab.e2e.commands import E2eError
from lab.e2e.images import build_images
from lab.e2e.node import KUBECONFIG
from lab.e2e.options import Options, parse_options
from lab.e2e.paths import LOGS, OUTPUT, PACKAGE, PREVIOUS_SOURCE, ROOT, STATE
from lab.e2e.source import copy_revision, copy_work_tree
from lab.revisions import PREVIOUS_REVISION

KUBERNETES_PROGRAMS = ("kube-controller-manager", "kube-scheduler", "kubelet", "kube-proxy", "helm")


def main() -> int:
    """Run the test, and return its exit code."""
    options = parse_options(sys.argv[1:])
    OUTPUT.parent.mkdir(exist_ok=True)
    with OUTPUT.with_suffix(".lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit(f"e2e: another run is using {OUTPUT}")
        shutil.rmtree(OUTPUT, ignore_errors=True)
        LOGS.mkdir(parents=True)
        STATE.mkdir()
        try:
            return _build_and_run(options)
        except E2eError as error:
            sys.exit(f"e2e: {error}")
        finally:
            shutil.rmtree(STATE, ignore_errors=True)


def _build_and_run(options: Options) -> int:
    search_path = _find_programs()
    if options.revision:
        copy_revision(options.revision)
    else:
        copy_work_tree(options.tree)
    if options.has_upgrade:
        copy_revision(PREVIOUS_REVISION, PREVIOUS_SOURCE)
    build_images(options)

    cluster_env = {"PATH": search_path, "KUBECONFIG": str(KUBECONFIG), "KUBECACHEDIR": str(STATE / "kubectl")}
    # A proxy cannot be reached from the node's network.
    env = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")} | cluster_env
    argv: list[str | Path] = [PACKAGE / "isolate.sh", STATE, sys.executable, "-m", "lab.e2e.runner", *sys.argv[1:]]
    with subprocess.Popen(argv, cwd=ROOT, env=env) as unshare:  # noqa: S603 - our own script
        _write_entry_script(unshare.pid, cluster_env)
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C reaches the runner, which still prints its table
        signal.signal(signal.SIGTERM, lambda *_: unshare.kill())
        return min(abs(unshare.wait()), 1)


def _find_programs() -> str:
    """Return a PATH with the Kubernetes programs of `make cluster` first."""
    binaries = find_binaries()
    if isinstance(binaries, str):
        raise E2eError(binaries)
    search_path = os.pathsep.join([str(binaries.folder), binaries.path("env/bin"), os.environ["PATH"], "/usr/sbin"])
    if missing := [program for program in KUBERNETES_PROGRAMS if not shutil.which(program, path=search_path)]:
        raise E2eError(f"no {', '.join(missing)} in {binaries.folder}; unset KUBEBUILDER_ASSETS and run `make cluster`")
    return search_path


def _write_entry_script(unshare_pid: int, env: dict[str, str]) -> None:
    """Write `inside`, which runs a command such as kubectl or curl in the node's network while the run lasts."""
    variables = shlex.join(f"{name}={value}" for name, value in env.items())
    script = STATE / "inside"
    script.write_text(f'#!/bin/sh\nexec nsenter --target {unshare_pid} --net env {variables} "$@"\n')
    script.chmod(0o755)
    (OUTPUT / "inside").symlink_to(script)  # dangles once the process ID is no longer ours


if __name__ == "__main__":
    sys.exit(main())
