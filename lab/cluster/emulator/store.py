"""An in-memory store of Kubernetes objects, with the versioning, validation and ownership that Trimtab needs.

All lists are atomic. On a real server that holds for an HPA's lists, but not for a Deployment's containers. Unknown
fields are not pruned.
"""

import copy
import threading
import uuid
from typing import Any

from lab.cluster.api import ApiError
from lab.cluster.emulator.kinds import KINDS, Kind, apply_defaults, validate
from lab.cluster.emulator.ownership import (
    drop_field,
    find_conflicts,
    live_managers,
    now,
    ownable_fields,
    owned_fields,
    read,
    record_apply,
    record_update,
    write,
)
from lab.cluster.emulator.selectors import matches_labels

type Object = dict[str, Any]
type Key = tuple[str, str, str]  # resource, namespace, name


class Store:
    """Objects by (resource, namespace, name). Safe to use from any thread; what it returns is the caller's own copy."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self._objects: dict[Key, Object] = {}
        self._version = 1

    @property
    def version(self) -> str:
        """The newest resourceVersion."""
        return str(self._version)

    def find(self, resource: str, namespace: str, name: str) -> Object | None:
        """Return a copy of an object, or None if it does not exist."""
        with self.lock:
            return copy.deepcopy(self._objects.get((resource, namespace, name)))

    def get(self, resource: str, namespace: str, name: str) -> Object:
        """Return a copy of an object, or raise ApiError 404."""
        obj = self.find(resource, namespace, name)
        if obj is None:
            raise ApiError(404, "NotFound", f'{KINDS[resource].qualified} "{name}" not found')
        return obj

    def list(self, resource: str, namespace: str = "", labels: str = "") -> list[Object]:
        """Return a resource's objects in one namespace, or in all if it is empty, sorted by namespace and name.

        `labels` is a label selector that they must match.
        """
        with self.lock:
            keys = sorted(key for key in self._objects if key[0] == resource and namespace in ("", key[1]))
            objects = (self._objects[key] for key in keys)
            return [copy.deepcopy(obj) for obj in objects if matches_labels(labels, obj["metadata"].get("labels", {}))]

    def create(self, resource: str, namespace: str, body: Object, manager: str, *, dry_run: bool = False) -> Object:
        """Create an object. Raise ApiError 409 if it exists, or 422 if it is invalid."""
        with self.lock:
            new = copy.deepcopy(body)
            meta = new.setdefault("metadata", {})
            if not meta.get("name") and meta.get("generateName"):
                meta["name"] = f"{meta['generateName']}{uuid.uuid4().hex[:5]}"
            if (resource, namespace, meta.get("name", "")) in self._objects:
                raise ApiError(409, "AlreadyExists", f'{KINDS[resource].qualified} "{meta["name"]}" already exists')
            sent = ownable_fields(new)
            new = self._initialize(KINDS[resource], namespace, new)
            record_update(new, manager, "Update", sent, KINDS[resource].api_version)
            return self._put(resource, namespace, new, dry_run=dry_run)

    def replace(
        self, resource: str, namespace: str, body: Object, manager: str, *, subresource: str = "", dry_run: bool = False
    ) -> Object:
        """Replace an object. Raise ApiError 404 if it is absent, or 409 if its resourceVersion is stale.

        A resource with a status keeps it on a plain PUT, and keeps everything else on a PUT of `status`.
        """
        with self.lock:
            name = body.get("metadata", {}).get("name", "")
            old = self.get(resource, namespace, name)
            expected_version = body.get("metadata", {}).get("resourceVersion")
            if expected_version and expected_version != old["metadata"]["resourceVersion"]:
                message = "the object has been modified; please apply your changes to the latest version and try again"
                raise ApiError(
                    409, "Conflict", f'Operation cannot be fulfilled on {KINDS[resource].qualified} "{name}": {message}'
                )
            if subresource == "status":
                new = {**old, "status": copy.deepcopy(body.get("status", {}))}
            else:
                new = {**copy.deepcopy(body), **({"status": old["status"]} if "status" in old else {})}
                server_fields = ("uid", "creationTimestamp", "managedFields", "deletionTimestamp", "namespace")
                new["metadata"] |= {key: old["metadata"][key] for key in server_fields if key in old["metadata"]}
                new |= {"apiVersion": old["apiVersion"], "kind": old["kind"]}
            return self._update(resource, namespace, old, new, manager, dry_run=dry_run)

    def merge(
        self,
        resource: str,
        namespace: str,
        name: str,
        patch: Object,
        manager: str,
        *,
        subresource: str = "",
        dry_run: bool = False,
    ) -> Object:
        """Apply a JSON merge patch (RFC 7386), and return the object."""
        with self.lock:
            old = self.get(resource, namespace, name)
            part = {"status": patch.get("status", {})} if subresource == "status" else patch
            new = _merge_patch(old, part)
            if subresource != "status" and "status" in old:
                new["status"] = old["status"]
            expected_version = patch.get("metadata", {}).get("resourceVersion")
            if expected_version and expected_version != old["metadata"]["resourceVersion"]:
                raise ApiError(
                    409, "Conflict", f'Operation cannot be fulfilled on {KINDS[resource].qualified} "{name}": stale'
                )
            return self._update(resource, namespace, old, new, manager, dry_run=dry_run)

    def apply(
        self,
        resource: str,
        namespace: str,
        name: str,
        body: Object,
        manager: str,
        *,
        force: bool = False,
        dry_run: bool = False,
    ) -> tuple[Object, bool]:
        """Perform a server-side apply, and return the object and whether it was created.

        Changing another manager's field raises ApiError 409 unless `force` is true. Fields that only this manager owned
        and that it now omits are removed or reset to their defaults.
        """
        kind = KINDS[resource]
        with self.lock:
            old = self.find(resource, namespace, name)
            new = copy.deepcopy(old) if old else {"metadata": {"name": name}}
            applied = ownable_fields(body)
            clashes = find_conflicts(new, manager, applied)
            if clashes and not force:
                causes = [
                    {
                        "reason": "FieldManagerConflict",
                        "field": f".{'.'.join(path)}",
                        "message": f'conflict with "{other}" using {kind.api_version}',
                    }
                    for path, other in clashes
                ]
                who = "; ".join(f"{cause['message']}: {cause['field']}" for cause in causes)
                message = f"Apply failed with {len(clashes)} conflict{'s'[: len(clashes) > 1]}: {who}"
                raise ApiError(409, "Conflict", message, causes)
            before = owned_fields(new, manager, "Apply")
            for path in before - set(applied):
                if live_managers(new, path) == {(manager, "Apply")}:
                    drop_field(new, path)
            for path, value in applied.items():
                if read(new, path) != value:
                    write(new, path, copy.deepcopy(value))
            if old is None:
                new = self._initialize(kind, namespace, new)
            record_apply(new, manager, set(applied), kind.api_version, {path for path, _ in clashes})
            apply_defaults(resource, new)
            if old == new:
                return new, False
            return self._put(resource, namespace, new, dry_run=dry_run), old is None

    def set_status(self, resource: str, namespace: str, name: str, status: Object) -> None:
        """Set parts of the status, keeping the rest; ApiError 404 when the object is gone."""
        with self.lock:
            new = self.get(resource, namespace, name)
            new["status"] = {**(new.get("status") or {}), **copy.deepcopy(status)}
            self._put(resource, namespace, new)

    def delete(
        self, resource: str, namespace: str, name: str, *, grace_seconds: int | None = None, uid: str = ""
    ) -> Object:
        """Delete an object. A scheduled pod is only marked for its kubelet, unless the grace period is 0."""
        with self.lock:
            old = self.get(resource, namespace, name)
            if uid and uid != old["metadata"]["uid"]:
                raise ApiError(
                    409, "Conflict", f'the UID in the precondition ({uid}) does not match the UID of "{name}"'
                )
            if resource == "pods" and grace_seconds != 0 and old.get("spec", {}).get("nodeName"):
                if "deletionTimestamp" not in old["metadata"]:
                    old["metadata"]["deletionTimestamp"] = now()
                    self._put(resource, namespace, old)
                return old
            del self._objects[resource, namespace, name]
            self._version += 1
            return old

    def _initialize(self, kind: Kind, namespace: str, new: Object) -> Object:
        meta = {**new["metadata"], "uid": str(uuid.uuid4()), "creationTimestamp": now()}
        if kind.namespaced:
            meta["namespace"] = namespace
        return {**new, "apiVersion": kind.api_version, "kind": kind.kind, "metadata": meta}

    def _update(
        self, resource: str, namespace: str, old: Object, new: Object, manager: str, *, dry_run: bool
    ) -> Object:
        before, after = ownable_fields(old), ownable_fields(new)
        moved = {path for path, value in after.items() if before.get(path) != value}
        apply_defaults(resource, new)
        if new == old:
            return old
        record_update(new, manager, "Update", moved, KINDS[resource].api_version)
        return self._put(resource, namespace, new, dry_run=dry_run)

    def _put(self, resource: str, namespace: str, new: Object, *, dry_run: bool = False) -> Object:
        apply_defaults(resource, new)
        validate(resource, new)
        meta = new["metadata"]
        if dry_run:
            return new
        self._version += 1
        meta["resourceVersion"] = str(self._version)
        self._objects[resource, namespace, meta["name"]] = copy.deepcopy(new)
        return new


def _merge_patch(old: Any, patch: Any) -> Any:
    if not isinstance(patch, dict):
        return copy.deepcopy(patch)
    new = dict(old) if isinstance(old, dict) else {}
    for key, value in patch.items():
        if value is None:
            new.pop(key, None)
        else:
            new[key] = _merge_patch(new.get(key), value)
    return copy.deepcopy(new)
