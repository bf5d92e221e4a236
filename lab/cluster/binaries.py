"""Locate the control plane's binaries, or explain how to install them."""

import os
import re
import shutil
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

API_SERVER = ("etcd", "kube-apiserver", "kubectl")
CONTROLLERS = "kube-controller-manager"
SCALED_OBJECT_CRD = Path(__file__).with_name("scaledobject-crd.yaml")
_PINS = Path(__file__).parents[2] / "hack" / "constraints" / "cluster.txt"


@dataclass(frozen=True, slots=True)
class Binaries:
    """A folder with etcd, kube-apiserver and kubectl, and perhaps kube-controller-manager."""

    folder: Path
    has_controllers: bool

    def path(self, program: str) -> str:
        """Return the full path of a binary."""
        return str(self.folder / program)

    @property
    def definitions(self) -> list[Path]:
        """Return the CRDs to install: those in the folder, plus our ScaledObject unless the folder defines one."""
        files = sorted(self.folder.glob("*.yaml"))
        defines_scaled_object = any("scaledobjects.keda.sh" in file.read_text() for file in files)
        return files if defines_scaled_object else [*files, SCALED_OBJECT_CRD]

    @property
    def helm(self) -> str | None:
        """Return the path of helm, from the folder or else from PATH; None if neither has it."""
        return shutil.which("helm", path=self.folder) or shutil.which("helm")

    @property
    def note(self) -> str:
        """A message about the missing controller manager; empty if it is present."""
        if self.has_controllers:
            return ""
        return (
            f"no {CONTROLLERS} in {self.folder}: no Deployment makes pods and no HPA scales; "
            "unset KUBEBUILDER_ASSETS and run `make cluster` for these tests"
        )


def find_binaries(environ: Mapping[str, str] = os.environ, pins: Path = _PINS) -> Binaries | str:
    """Find the binaries in KUBEBUILDER_ASSETS or else the cache; return an error message if missing."""
    assets = environ.get("KUBEBUILDER_ASSETS", "")
    if assets:
        folder = Path(assets).expanduser()
        missing = [program for program in API_SERVER if not os.access(folder / program, os.X_OK)]
        if missing:
            return (
                f"KUBEBUILDER_ASSETS={assets} has no {', '.join(missing)}; "
                "correct it, or unset it and run `make cluster`"
            )
        return Binaries(folder, os.access(folder / CONTROLLERS, os.X_OK))
    root = (
        Path(environ.get("XDG_CACHE_HOME") or Path(environ.get("HOME") or Path.home()) / ".cache")
        / "trimtab"
        / "cluster"
    )
    key = _cache_key(pins)
    candidates = [root / key] if key else sorted(root.glob("kubernetes-*-etcd-*"), key=_versions, reverse=True)
    for folder in candidates:
        if all(os.access(folder / program, os.X_OK) for program in (*API_SERVER, CONTROLLERS)):
            return Binaries(folder, has_controllers=True)
    return "no kube-apiserver found; run `make cluster`"


def _cache_key(pins: Path) -> str:
    """Return the name that hack/cluster.sh gives the cache folder; empty outside a source checkout."""
    if not pins.is_file():
        return ""
    versions = dict(line.split("=") for line in pins.read_text().split())
    return f"kubernetes-{versions['kubernetes-server']}-etcd-{versions['etcd']}-helm-{versions['kubernetes-helm']}"


def _versions(folder: Path) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", folder.name)]
