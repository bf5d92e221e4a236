"""A user's machine: an empty folder, the command `trimtab`, kubectl and a kubeconfig."""

import os
import shlex
import subprocess
import sys

from lab.e2e.commands import run
from lab.e2e.node import KUBECONFIG
from lab.e2e.paths import OUTPUT, SOURCE


class Laptop:
    """Runs commands without any variable, forward or file that could lead them to Prometheus or Redis.

    Attributes:
        home: the working directory.
    """

    def __init__(self) -> None:
        self.home = OUTPUT / "laptop"
        program = self.home / ".local/bin/trimtab"
        program.parent.mkdir(parents=True)
        python = shlex.join(["env", f"PYTHONPATH={SOURCE}", sys.executable])
        program.write_text(f'#!/bin/sh\nexec {python} -m controller "$@"\n')
        program.chmod(0o755)
        search_path = f"{program.parent}{os.pathsep}{os.environ['PATH']}"
        self._env = {"PATH": search_path, "HOME": str(self.home), "KUBECONFIG": str(KUBECONFIG)}

    def run(self, command: str) -> str:
        """Run a command line, and return its standard output. Raise `E2eError` if it fails."""
        return run("bash", "-c", command, cwd=self.home, env=self._env)

    def read_terminal(self, command: str) -> str:
        """Run a command line, and return its standard output and error. Raise `E2eError` if it fails."""
        return self.run(f"exec 2>&1; {command}")

    def start(self, command: str) -> subprocess.Popen[str]:
        """Start a command in a process group of its own, with pipes for its output."""
        return subprocess.Popen(  # noqa: S603 - our own command, no shell
            shlex.split(command),
            cwd=self.home,
            env=self._env,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            process_group=0,
        )
