"""Change a folder's code at random with Cosmic Ray, and list the changes that no fast test notices.

It works on a copy of the files that Git tracks, so the work tree stays usable meanwhile.
"""

import argparse
import ast
import json
import os
import shlex
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path
from random import Random

from cosmic_ray.work_db import use_db
from cosmic_ray.work_item import MutationSpec, WorkerOutcome, WorkResult

ROOT = Path(__file__).resolve().parents[1]
COPY = ROOT / "build" / "mutation"
CONFIG = COPY / "mutation.toml"
SESSION = COPY / "mutation.sqlite"
TEST_TIMEOUT_SECONDS = 900
"""Ends a mutant that hangs. It must exceed a whole passing run, or survivors would count as killed."""
GIT_TIMEOUT_SECONDS = 60


def parse_arguments() -> argparse.Namespace:
    """Return the command line, or exit if it names no folder of the project."""
    parser = argparse.ArgumentParser("make mutation ARGS=", description=__doc__)
    parser.add_argument("folder", type=Path, help="the source folder, such as gateway/trimtab_gateway/admission")
    parser.add_argument("--tests", nargs="+", default=[], metavar="PATH", help="default: the whole fast tier")
    parser.add_argument("--mutants", type=int, default=100, metavar="N", help="how many to draw; default: 100")
    parser.add_argument("--seed", type=int, default=0, help="selects the mutants; default: 0")
    options = parser.parse_args()
    folder = options.folder.resolve()
    if not (folder.is_relative_to(ROOT) and any(folder.rglob("*.py"))):
        parser.error(f"{options.folder} is not a folder with Python files in this project")
    if options.mutants < 1:
        parser.error("--mutants must be at least 1")
    options.folder = folder.relative_to(ROOT)
    return options


def copy_project() -> None:
    """Copy the tracked files as they are now, and link what the tests have installed."""
    shutil.rmtree(COPY, ignore_errors=True)
    names = subprocess.check_output(["git", "ls-files", "-z"], cwd=ROOT, text=True, timeout=GIT_TIMEOUT_SECONDS)  # noqa: S607 - from PATH
    for name in filter(None, names.split("\0")):
        if (ROOT / name).exists():
            (COPY / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, COPY / name, follow_symlinks=False)
    (COPY / "build").mkdir()
    for name in (".venv", "build/oldest-redis"):
        (COPY / name).symlink_to(ROOT / name)


def pytest_command(tests: list[str]) -> list[str]:
    """Return the command that tests a mutant. It keeps the order of the paths, so the cheapest can come first."""
    return [str(ROOT / ".venv/bin/pytest"), "--tier=fast", "--exitfirst", "-q", "-p", "no:randomly", *tests]


def passes_unchanged(folder: Path, command: list[str]) -> bool:
    """Run the tests without a mutation, and keep the bytecode of all but the folder, as Cosmic Ray writes none."""
    environment = os.environ | {"PYTHONDONTWRITEBYTECODE": ""}
    result = subprocess.run(command, cwd=COPY, env=environment, timeout=TEST_TIMEOUT_SECONDS, check=False)  # noqa: S603 - our own arguments
    for bytecode in list((COPY / folder).rglob("__pycache__")):
        shutil.rmtree(bytecode)
    return result.returncode == 0


def write_config(folder: Path, command: list[str]) -> None:
    """Write Cosmic Ray's configuration. JSON strings are valid TOML."""
    CONFIG.write_text(
        f"[cosmic-ray]\nmodule-path = {json.dumps(str(folder))}\ntest-command = {json.dumps(shlex.join(command))}\n"
        f'timeout = {TEST_TIMEOUT_SECONDS}\n[cosmic-ray.distributor]\nname = "local"\n'
    )


@cache
def annotations_in(path: Path) -> list[ast.expr]:
    """Return the type annotations of a module."""
    nodes = ast.walk(ast.parse((COPY / path).read_text()))
    return [
        annotation
        for node in nodes
        for field in ("annotation", "returns")
        if (annotation := getattr(node, field, None))
    ]


def is_in_annotation(mutation: MutationSpec) -> bool:
    """Return whether a mutation changes only a type, such as the bar in `int | None`, which no test can notice."""
    return any(
        (node.lineno, node.col_offset) <= mutation.start_pos < (node.end_lineno, node.end_col_offset)
        for node in annotations_in(mutation.module_path)
    )


def draw_mutants(count: int, seed: int) -> None:
    """Mark all but a random sample of the session's mutants as skipped."""
    with use_db(SESSION) as session:
        jobs = {item.job_id: item.mutations[0] for item in session.pending_work_items}
        candidates = [job for job, mutation in jobs.items() if not is_in_annotation(mutation)]
        candidates.sort(key=lambda job: (jobs[job].module_path, jobs[job].operator_name, jobs[job].occurrence))
        drawn = Random(seed).sample(candidates, min(count, len(candidates)))  # noqa: S311 - not a secret
        session.set_multiple_results(jobs.keys() - drawn, WorkResult(worker_outcome=WorkerOutcome.SKIPPED))


def print_survivors() -> None:
    """Print each surviving mutant's change, and how many were killed."""
    with use_db(SESSION) as session:
        results = [result for _, result in session.results if result.worker_outcome is WorkerOutcome.NORMAL]
    survivors = [result for result in results if not result.is_killed]
    for survivor in survivors:
        print(survivor.diff, end="\n\n")
    print(f"{len(results) - len(survivors)} of {len(results)} mutants were killed")


def run_tool(*arguments: str | Path) -> int:
    """Run a command of Cosmic Ray in the copy, and return its exit code. The tool bounds each run of the tests."""
    tool = Path(sys.executable).with_name("cosmic-ray")
    return subprocess.run([tool, *arguments], cwd=COPY, check=False).returncode  # noqa: S603 - our own arguments


def main() -> None:
    """Check that the tests pass without a mutation, and then run them on each drawn mutant."""
    options = parse_arguments()
    copy_project()
    command = pytest_command(options.tests)
    write_config(options.folder, command)
    if not passes_unchanged(options.folder, command):
        sys.exit("the tests fail without any mutation; fix them, or add new files to Git")
    if run_tool("init", CONFIG, SESSION):
        sys.exit(f"Cosmic Ray could not read {options.folder}")
    draw_mutants(options.mutants, options.seed)
    if run_tool("exec", CONFIG, SESSION):
        sys.exit("Cosmic Ray stopped before it had tested every mutant")
    print_survivors()


if __name__ == "__main__":
    main()
