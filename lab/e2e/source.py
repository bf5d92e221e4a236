"""Copy the source under test, so that a run neither changes a work tree nor sees later edits to it."""

import os
import shutil
from pathlib import Path

from lab.e2e.commands import run
from lab.e2e.paths import ROOT, SOURCE, STATE


def copy_work_tree(tree: Path) -> None:
    """Copy the files of a Git work tree, including uncommitted ones, except those that Git ignores."""
    listing = STATE / "files"
    run("sh", "-c", 'git ls-files -z --cached --others --exclude-standard >"$0"', listing, cwd=tree)
    for name in set(listing.read_text().split("\0")) - {""}:
        if os.path.lexists(tree / name):  # a deleted file stays listed until the deletion is staged
            (SOURCE / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(tree / name, SOURCE / name, follow_symlinks=False)


def copy_revision(revision: str, folder: Path = SOURCE) -> None:
    """Copy the files of a revision of this repository."""
    archive = STATE / "source.tar"
    run("git", "archive", f"--output={archive}", "--end-of-options", revision, cwd=ROOT)
    folder.mkdir()
    # Git's archives are group-writable, and file modes are part of the build cache's keys.
    run("tar", "--extract", "--no-same-permissions", f"--file={archive}", cwd=folder)
