"""Deploy manifests the way kubectl, Helm, Argo CD and Flux do.

kubectl and helm are the real programs. Argo CD and Flux are not run: their classes make the API calls that the
controllers make for a sync or a reconciliation, under the same field managers.
"""

import copy
import json
import os
import re
import subprocess
import tempfile
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from http import HTTPStatus
from pathlib import Path
from typing import Any

import yaml

from lab.cluster.api import JSON_PATCH, ApiError
from lab.cluster.control_plane import Cluster
from lab.cluster.flux_build import substitute

type Manifest = dict[str, Any]
type IgnoreRules = Mapping[str, Sequence[str]]
"""JSON pointers to ignore, by kind. Only direct children of `/spec` are supported."""

HELM_TIMEOUT_SECONDS = 120
HELM3_VARIABLE = "HELM3"
"""Environment variable with the path of a Helm 3 binary, which `make cluster` does not install."""


class DeployError(Exception):
    """A deployment tool failed; the message is its error output."""


class Deployer(ABC):
    """A tool that deploys manifests to one namespace."""

    def __init__(self, cluster: Cluster, namespace: str) -> None:
        self._cluster = cluster
        self._namespace = namespace

    @abstractmethod
    def deploy(self, manifests: Sequence[Manifest]) -> None:
        """Create or update the objects."""

    def _path(self, manifest: Manifest) -> str:
        version = manifest["apiVersion"]
        root = "apis" if "/" in version else "api"
        plural = re.sub(r"ys$", "ies", f"{manifest['kind'].lower()}s")
        return f"/{root}/{version}/namespaces/{self._namespace}/{plural}/{manifest['metadata']['name']}"

    def _read_live(self, manifest: Manifest) -> Manifest | None:
        try:
            live: Manifest = self._cluster.api().get(self._path(manifest))
        except ApiError as error:
            if error.status != HTTPStatus.NOT_FOUND:
                raise
            return None
        return live

    def _kubectl_apply(self, manifests: Sequence[Manifest], *flags: str) -> None:
        document = json.dumps({"apiVersion": "v1", "kind": "List", "items": manifests})
        try:
            self._cluster.kubectl("apply", f"--namespace={self._namespace}", "--filename=-", *flags, stdin=document)
        except RuntimeError as error:
            raise DeployError(str(error)) from error


class Kubectl(Deployer):
    """`kubectl apply`, with extra flags such as `--server-side`."""

    def __init__(self, cluster: Cluster, namespace: str, *flags: str) -> None:
        super().__init__(cluster, namespace)
        self._flags = flags

    def deploy(self, manifests: Sequence[Manifest]) -> None:
        """Apply the manifests."""
        self._kubectl_apply(manifests, *self._flags)


class Helm(Deployer):
    """One release of a chart that is generated from the manifests.

    Args:
        program: the path of helm.
        folder: holds the chart and helm's own files. Its name is the name of the release.
        flags: passed to each upgrade and rollback.
    """

    def __init__(self, cluster: Cluster, namespace: str, program: str, folder: Path, *flags: str) -> None:
        super().__init__(cluster, namespace)
        self._program = program
        self._folder = folder
        self._flags = flags

    @classmethod
    def client_side(cls, cluster: Cluster, namespace: str, helm4: str, folder: Path) -> Helm:
        """Return Helm 3 if `HELM3` names it, or else Helm 4 with Helm 3's client-side three-way merge."""
        if helm3 := os.environ.get(HELM3_VARIABLE):
            return cls(cluster, namespace, helm3, folder)
        return cls(cluster, namespace, helm4, folder, "--server-side=false")

    def deploy(self, manifests: Sequence[Manifest]) -> None:
        """Install or upgrade the release."""
        chart = self._folder / "chart"
        (chart / "templates").mkdir(parents=True, exist_ok=True)
        (chart / "Chart.yaml").write_text("apiVersion: v2\nname: service\nversion: 0.1.0\n")
        documents = [json.dumps(manifest, indent=2) for manifest in manifests]
        (chart / "templates" / "objects.yaml").write_text("\n---\n".join(documents))
        self._run("upgrade", "--install", self._folder.name, str(chart))

    def rollback(self, *flags: str) -> None:
        """Roll the release back by one revision."""
        self._run("rollback", self._folder.name, *flags)

    def _run(self, *args: str) -> None:
        target = [f"--namespace={self._namespace}", f"--kubeconfig={self._cluster.kubeconfig}"]
        environ = dict(os.environ)
        for variable in ("HELM_CACHE_HOME", "HELM_CONFIG_HOME", "HELM_DATA_HOME", "KUBECACHEDIR"):
            environ[variable] = str(self._folder / "home")
        result = subprocess.run(  # noqa: S603 - our own helm, no shell
            [self._program, *args, *self._flags, *target],
            capture_output=True,
            text=True,
            timeout=HELM_TIMEOUT_SECONDS,
            env=environ,
            check=False,
        )
        if result.returncode:
            raise DeployError(f"helm {args[0]}: {result.stderr.strip()}")


class ArgoCd(Deployer):
    """An Argo CD Application.

    Args:
        server_side: the sync option `ServerSideApply=true`.
        ignore: its `ignoreDifferences`.
        respect_ignore: the sync option `RespectIgnoreDifferences=true`. Without it, `ignore` only affects the diff.
    """

    MANAGER = "argocd-controller"

    def __init__(
        self,
        cluster: Cluster,
        namespace: str,
        *,
        server_side: bool = False,
        ignore: IgnoreRules | None = None,
        respect_ignore: bool = True,
    ) -> None:
        super().__init__(cluster, namespace)
        self._server_side = server_side
        self._ignore = ignore or {}
        self._respect_ignore = respect_ignore

    def deploy(self, manifests: Sequence[Manifest]) -> None:
        """Sync every object, whether or not it has changed."""
        if self._respect_ignore:
            manifests = [self._normalize(manifest) for manifest in manifests]
        if not self._server_side:
            self._kubectl_apply(manifests, f"--field-manager={self.MANAGER}")  # Argo CD embeds kubectl's apply
            return
        for manifest in manifests:
            self._cluster.api().apply(self._path(manifest), manifest, self.MANAGER, force="true")

    def self_heal(self, manifests: Sequence[Manifest]) -> bool:
        """Sync if an object is OutOfSync. Return whether it synced."""
        has_drifted = bool(self.out_of_sync(manifests))
        if has_drifted:
            self.deploy(manifests)
        return has_drifted

    def out_of_sync(self, manifests: Sequence[Manifest]) -> list[str]:
        """Return each object that differs from Git in a field that is not ignored, as `KIND/NAME`."""
        return [f"{each['kind']}/{each['metadata']['name']}" for each in manifests if not self._is_synced(each)]

    def _is_synced(self, manifest: Manifest) -> bool:
        live = self._read_live(manifest)
        if live is None or not _is_subset(self._normalize(manifest), live):
            return False
        return not self._server_side or _claim_templates(manifest) == _claim_templates(live)

    def _normalize(self, manifest: Manifest) -> Manifest:
        """Return the manifest with the live value in each ignored field."""
        return _with_live_values(manifest, self._read_live(manifest), _ignored_fields(self._ignore, manifest))


class Flux(Deployer):
    """A Flux Kustomization.

    Args:
        ignore: its `spec.ignore`, which kustomize-controller has since 1.9.
        variables: its `postBuild.substitute`.
    """

    MANAGER = "kustomize-controller"

    def __init__(
        self,
        cluster: Cluster,
        namespace: str,
        *,
        ignore: IgnoreRules | None = None,
        variables: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(cluster, namespace)
        self._ignore = ignore or {}
        self._variables = variables or {}

    def deploy(self, manifests: Sequence[Manifest]) -> None:
        """Reconcile once: take over what kubectl has set, then force-apply each object that has drifted."""
        for manifest in manifests:
            self._reconcile(substitute(manifest, self._variables))

    def _reconcile(self, manifest: Manifest) -> None:
        api = self._cluster.api()
        path = self._path(manifest)
        live = self._read_live(manifest)
        if live is None:
            api.apply(path, manifest, self.MANAGER, force="true")
            return
        took_over = self._take_over_kubectl_fields(path, live)
        ignored = _ignored_fields(self._ignore, manifest)
        predicted = api.apply(path, manifest, self.MANAGER, force="true", dryRun="All")
        if took_over or _comparable(predicted, ignored) != _comparable(live, ignored):
            api.apply(path, self._keep_ignored(manifest, live, ignored), self.MANAGER, force="true")

    def _take_over_kubectl_fields(self, path: str, live: Manifest) -> bool:
        """Move the fields of all `kubectl*` managers to Flux, whose next apply removes those that are not in Git."""
        remaining: list[Manifest] = []
        absorbed: list[Manifest] = []
        for entry in live["metadata"]["managedFields"]:
            is_absorbed = entry["manager"].startswith(("kubectl", self.MANAGER)) and "subresource" not in entry
            (absorbed if is_absorbed else remaining).append(entry)
        if all(entry["manager"] == self.MANAGER for entry in absorbed):
            return False
        fields: Manifest = {}
        for entry in absorbed:
            fields = _union(fields, entry["fieldsV1"])
        combined = {**absorbed[0], "manager": self.MANAGER, "operation": "Apply", "fieldsV1": fields}
        replacement = {"op": "replace", "path": "/metadata/managedFields", "value": [*remaining, combined]}
        self._cluster.api().call("PATCH", path, [replacement], JSON_PATCH, fieldManager=self.MANAGER)
        return True

    def _keep_ignored(self, manifest: Manifest, live: Manifest, ignored: set[str]) -> Manifest:
        """Omit each drifted, ignored field that another applier owns; send the live value for the others."""
        desired = copy.deepcopy(manifest)
        for field in ignored & manifest.get("spec", {}).keys():
            if live["spec"].get(field) == manifest["spec"][field]:
                continue
            if field not in live["spec"] or _appliers(live, field) - {self.MANAGER}:
                del desired["spec"][field]
            else:
                desired["spec"][field] = live["spec"][field]
        return desired


class HelmRelease(Deployer):
    """A Flux HelmRelease whose chart renders to the manifests.

    Args:
        ignore: its `driftDetection.ignore`, which affects neither upgrades nor rollbacks.
        post_renderers: its `postRenderers`. Only their kustomize patches are supported.
    """

    MANAGER = "helm-controller"

    def __init__(
        self,
        cluster: Cluster,
        namespace: str,
        *,
        ignore: IgnoreRules | None = None,
        post_renderers: Sequence[Manifest] = (),
    ) -> None:
        super().__init__(cluster, namespace)
        self._ignore = ignore or {}
        self.post_renderers = post_renderers
        self._revisions: list[Sequence[Manifest]] = []

    def deploy(self, manifests: Sequence[Manifest]) -> None:
        """Install or upgrade: post-render the chart, and force-apply all of it."""
        for renderer in self.post_renderers:
            manifests = self._patch(manifests, renderer["kustomize"]["patches"])
        self._release(manifests)

    def rollback(self) -> None:
        """Force-apply the previous revision as it was stored, with the post-renderers of that time."""
        self._release(self._revisions[-2])

    def correct_drift(self) -> None:
        """Restore the fields of the current revision that are not ignored, as `driftDetection` does."""
        for manifest in self._revisions[-1]:
            live = self._read_live(manifest)
            desired = _with_live_values(manifest, live, _ignored_fields(self._ignore, manifest))
            if not _is_subset(desired, live):
                self._cluster.api().apply(self._path(manifest), desired, self.MANAGER, force="true")

    def _release(self, manifests: Sequence[Manifest]) -> None:
        for manifest in manifests:
            self._cluster.api().apply(self._path(manifest), manifest, self.MANAGER, force="true")
        self._revisions.append(copy.deepcopy(manifests))

    def _patch(self, manifests: Sequence[Manifest], patches: Sequence[Manifest]) -> list[Manifest]:
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "chart.yaml").write_text("\n---\n".join(json.dumps(manifest) for manifest in manifests))
            Path(folder, "kustomization.yaml").write_text(json.dumps({"resources": ["chart.yaml"], "patches": patches}))
            try:
                return list(yaml.safe_load_all(self._cluster.kubectl("kustomize", folder)))
            except RuntimeError as error:
                raise DeployError(str(error)) from error


def _with_live_values(manifest: Manifest, live: Manifest | None, fields: set[str]) -> Manifest:
    """Return the manifest with the live value in these fields of its spec. A new object is created as written."""
    if live is None or not fields:
        return manifest
    from_git = {field: value for field, value in manifest["spec"].items() if field not in fields}
    from_cluster = {field: value for field, value in live["spec"].items() if field in fields}
    return {**manifest, "spec": from_git | from_cluster}


def _ignored_fields(rules: IgnoreRules, manifest: Manifest) -> set[str]:
    fields = {pointer.removeprefix("/spec/") for pointer in rules.get(manifest["kind"], ())}
    if unsupported := sorted(field for field in fields if "/" in field):
        raise ValueError(f"only direct children of /spec can be ignored, not {', '.join(unsupported)}")
    return fields


def _appliers(live: Manifest, field: str) -> set[str]:
    """Return the managers that own a field of the spec through server-side apply."""
    return {
        entry["manager"]
        for entry in live["metadata"]["managedFields"]
        if entry["operation"] == "Apply" and f"f:{field}" in entry["fieldsV1"].get("f:spec", {})
    }


def _comparable(body: Manifest, ignored: set[str]) -> Manifest:
    """Return the parts of an object in which Flux detects drift."""
    content = {field: value for field, value in body.items() if field not in {"metadata", "status"}}
    spec = {field: value for field, value in body.get("spec", {}).items() if field not in ignored}
    marks = {field: body["metadata"].get(field) for field in ("labels", "annotations")}
    return {**content, "spec": spec, "metadata": marks}


def _claim_templates(body: Manifest) -> list[Manifest]:
    """Return a StatefulSet's claim templates as Argo CD compares them for a server-side apply.

    The list is atomic, so it must match as a whole. Argo CD fills in a claim's defaults, but not the `apiVersion`
    and `kind` that the API server adds.
    """
    return [
        {
            **claim,
            "metadata": {"creationTimestamp": None} | claim["metadata"],
            "spec": {"volumeMode": "Filesystem"} | claim["spec"],
            "status": {"phase": "Pending"} | claim.get("status", {}),
        }
        for claim in body.get("spec", {}).get("volumeClaimTemplates", ())
    ]


def _union(left: Manifest, right: Manifest) -> Manifest:
    """Return the union of two `fieldsV1` sets."""
    return {key: _union(left.get(key, {}), right.get(key, {})) for key in left | right}


def _is_subset(desired: object, live: object) -> bool:
    """Return whether the live value has everything that the desired one names; defaulted fields are no drift."""
    match desired, live:
        case dict() as wanted, dict() as actual:
            return all(key in actual and _is_subset(wanted[key], actual[key]) for key in wanted)
        case list() as wanted, list() as actual if len(wanted) == len(actual):
            return all(_is_subset(*pair) for pair in zip(wanted, actual, strict=True))
        case _:
            return desired == live
