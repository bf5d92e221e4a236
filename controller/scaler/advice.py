"""Commands and advice that Trimtab prints about an HPA or ScaledObject."""

from __future__ import annotations

from controller.model.snapshot import Scaler

USER_MANAGER = "trimtab-user"
"""Field manager for annotations that users set. Flux removes the fields of any manager named `kubectl...`."""


def annotate_command(scaler: Scaler, name: str, namespace: str, annotation: str) -> str:
    """Return the kubectl command that sets an annotation, given as `key=value`."""
    target = f"{scaler.word.lower()} {name} -n {namespace}"
    return f"kubectl annotate {target} --overwrite {annotation} --field-manager={USER_MANAGER}"
