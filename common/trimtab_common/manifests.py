"""Locate the Kubernetes manifests and Envoy's configuration that ship with Trimtab."""

from pathlib import Path

from trimtab_common.errors import ConfigError

_PACKAGE = Path(__file__).resolve().parent
_INSTALLED = _PACKAGE / "data" / "manifests"
"""Where the wheel puts the repository's `manifests/`."""
_CHECKOUT = _PACKAGE.parent.parent / "manifests"
"""The folder itself, for an editable install or a program that runs from a clone."""


def manifests_folder() -> Path:
    """Return the absolute path of `manifests/`: the installed copy, or else the checkout's.

    Raises:
        ConfigError: there is neither.
    """
    for folder in (_INSTALLED, _CHECKOUT):
        if (folder / "base").is_dir():
            return folder
    raise ConfigError(f"this installation is incomplete: {_INSTALLED} is missing; reinstall trimtab-controller")
