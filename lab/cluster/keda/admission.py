"""The checks of KEDA's admission webhook."""

from collections.abc import Iterable

from lab.cluster.keda.objects import Json, ScaledObject

MAX_HPA_NAME_LENGTH = 63


class AdmissionError(AssertionError):
    """KEDA's webhook would have rejected a ScaledObject. As an AssertionError, it fails the test that stored it."""


def validate(scaled: ScaledObject, hpas: Iterable[Json]) -> None:
    """Raise AdmissionError if the webhook would reject the object, given the HPAs of its namespace."""
    problems = []
    if scaled.idle_replicas is not None and scaled.idle_replicas >= scaled.min_replicas:
        problems.append(f"idleReplicaCount {scaled.idle_replicas} is not below minReplicaCount {scaled.min_replicas}")
    if len(scaled.hpa_name) > MAX_HPA_NAME_LENGTH:
        problems.append(f"the HPA name {scaled.hpa_name} is longer than {MAX_HPA_NAME_LENGTH} characters")
    problems += [
        f"the workload already has the HPA {hpa['metadata']['name']}" for hpa in hpas if _competes(hpa, scaled)
    ]
    if problems:
        raise AdmissionError(f"ScaledObject {scaled.namespace}/{scaled.name}: {'; '.join(problems)}")


def _competes(hpa: Json, scaled: ScaledObject) -> bool:
    target = hpa["spec"]["scaleTargetRef"]
    if (target["kind"], target["name"]) != (scaled.target["kind"], scaled.target["name"]):
        return False
    owners = {(owner["kind"], owner["name"]) for owner in hpa["metadata"].get("ownerReferences", ())}
    return ("ScaledObject", scaled.name) not in owners
