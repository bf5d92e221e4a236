"""`make example`: run the commands of docs/tutorial.md. With `--shell`, open a shell in which to type them."""

import argparse
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path

from examples.embeddings.play import HELP
from examples.embeddings.playground import playground
from examples.embeddings.summary import summarise
from lab.manual import find_commands
from lab.process import LabError

PAGE = Path(__file__).parents[2] / "docs" / "tutorial.md"
TIMEOUT_SECONDS = 200
"""Ends the page's loops if what they wait for never happens."""


def tutorial_script():
    """Return a script that prints and runs each command of the page, and stops at the first that fails."""
    commands = [command for command in find_commands(PAGE.read_text()) if not command.startswith("make ")]
    lines = [f"printf '\\n$ %s\\n' {shlex.quote(command)}\n{command}" for command in commands]
    return "\n".join(["set -euo pipefail", *lines])


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--shell", action="store_true", help="type the commands yourself")
    arguments = parser.parse_args()
    print("Starting two replicas of the model, Prometheus, Redis and Trimtab", flush=True)
    with tempfile.TemporaryDirectory(prefix="trimtab-example-") as folder, playground(Path(folder)) as environment:
        print(f"The controller's dashboard is at {environment['CONTROLLER']}", flush=True)
        if arguments.shell:
            print(f"Type the commands of docs/tutorial.md here, or:\n{HELP}", flush=True)
            subprocess.run(["bash", "--norc"], cwd=folder, env=environment | {"PS1": "example$ "}, check=False)
            return 0
        command = ["bash", "-c", tutorial_script()]
        status = subprocess.run(command, cwd=folder, env=environment, timeout=TIMEOUT_SECONDS, check=False).returncode
        if not status:
            print("\nWhat the controller did:", *summarise(Path(folder, "controller.log")), sep="\n  ")
            print("To add load, slow or kill a replica, and edit the policy yourself: make example ARGS=--shell")
        return status


if __name__ == "__main__":
    try:
        sys.exit(main())
    except LabError as error:
        sys.exit(f"trimtab: {error}")
    except subprocess.TimeoutExpired:
        sys.exit(f"trimtab: the last command above did not finish within the tutorial's {TIMEOUT_SECONDS} s")
    except KeyboardInterrupt:
        sys.exit(130)
