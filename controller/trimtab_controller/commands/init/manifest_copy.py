"""Give a generated kustomization manifests to refer to: those of a clone, or else a copy of the installed ones.

kustomize takes only relative paths, and one into a virtual environment would work on one machine only.
"""

import os
from pathlib import Path

from trimtab_common.errors import ConfigError
from trimtab_common.manifests import manifests_folder

COPY_FOLDER = ".trimtab"
"""Where the copy goes in the policy folder. It is hidden, so that its example policies are not taken for the user's."""
_CLONE_MARKERS = ("manifests/components/gateway/envoy.yaml", "manifests/base/role.yaml", "policies/kustomization.yaml")
"""Files that tell a clone of Trimtab from another project with a `manifests/` folder."""


def is_in_clone() -> bool:
    """Return whether the working directory is the root of a clone of Trimtab."""
    return all(map(os.path.isfile, _CLONE_MARKERS))


def relative_manifests(folder: Path) -> str:
    """Return the path of the manifests that a kustomization in `folder` should use, relative to it."""
    if is_in_clone():
        return os.path.relpath(Path("manifests").resolve(), folder.resolve())
    return f"{COPY_FOLDER}/manifests"


def read_manifests() -> dict[str, str]:
    """Return the files of the copy, by their path in the policy folder. `manifests/base` includes `policies/`."""
    root = manifests_folder().parent
    paths = sorted(path for part in ("manifests", "policies") for path in (root / part).rglob("*") if path.is_file())
    try:
        return {f"{COPY_FOLDER}/{path.relative_to(root).as_posix()}": path.read_text("utf-8") for path in paths}
    except OSError as error:
        raise ConfigError(f"{error.filename}: {error.strerror}") from error


def uses_copy(kustomization: Path) -> bool:
    """Return whether an existing kustomization refers to the copy."""
    return f"{COPY_FOLDER}/manifests/" in (read_text(kustomization) or "")


def is_current(folder: Path) -> bool:
    """Return whether the copy in a policy folder has this release's manifests."""
    return all(read_text(folder / name) == text for name, text in read_manifests().items())


def read_text(path: Path) -> str | None:
    """Return a file's text, or None if it cannot be read."""
    try:
        return path.read_text("utf-8", errors="replace")
    except OSError:
        return None
