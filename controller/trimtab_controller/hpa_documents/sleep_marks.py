"""Read and build the annotations that record that Trimtab scaled a workload to zero. Pure.

`trimtab/asleep` says since when. `trimtab/sleep-record` says by which installation and policy, and which incarnation of
the workload. The second without the first means that the zero is no longer Trimtab's. If both are missing, the HPA may
have been replaced, and the controller's own state decides.
"""

import json

from trimtab_controller.hpa_documents.parse import ASLEEP, INSTALLATION, policy_of
from trimtab_controller.model.sleep_state import SleepRecord
from trimtab_controller.model.snapshot import HpaView

SLEEP_RECORD = "trimtab/sleep-record"
NO_MARKS: dict[str, str | None] = {ASLEEP: None, SLEEP_RECORD: None}
"""Annotations of a merge patch that removes both."""


def marks_for(record: SleepRecord, installation: str) -> dict[str, str | None]:
    """Return the annotations of an HPA whose workload is asleep."""
    details = {"installation": installation, "policy": record.policy, "workloadUid": record.workload_uid}
    return {ASLEEP: record.since, SLEEP_RECORD: json.dumps(details, separators=(",", ":"))}


def record_of(hpa: HpaView) -> SleepRecord | None:
    """Return what the annotations say about the sleep; None if the HPA is not marked as asleep."""
    since = hpa.annotations.get(ASLEEP)
    if since is None:
        return None
    details = _details(hpa)
    return SleepRecord(
        policy=details.get("policy") or policy_of(hpa) or "",
        since=since,
        namespace=hpa.namespace,
        api=hpa.spec.target_api,
        kind=hpa.spec.target_kind,
        name=hpa.spec.target_name,
        workload_uid=details.get("workloadUid", ""),
    )


def installation_of(hpa: HpaView) -> str | None:
    """Return the installation that steers the HPA, or that put its workload to sleep."""
    return hpa.annotations.get(INSTALLATION) or _details(hpa).get("installation")


def has_marks(hpa: HpaView) -> bool:
    """Return whether the HPA has either annotation, in which case they override the controller's state."""
    return ASLEEP in hpa.annotations or SLEEP_RECORD in hpa.annotations


def scales(hpa: HpaView, record: SleepRecord) -> bool:
    """Return whether the HPA scales the recorded workload."""
    target = (hpa.namespace, hpa.spec.target_kind, hpa.spec.target_name)
    return target == (record.namespace, record.kind, record.name)


def _details(hpa: HpaView) -> dict[str, str]:
    """Parse `trimtab/sleep-record`. Earlier releases did not write it, and anyone can edit it."""
    try:
        details = json.loads(hpa.annotations.get(SLEEP_RECORD, "{}"))
    except ValueError, RecursionError:
        return {}
    if not isinstance(details, dict):
        return {}
    return {key: value for key, value in details.items() if isinstance(value, str)}
