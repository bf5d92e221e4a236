"""Trimtab may end a zero that an HPA has set, and moves that HPA's minimum even if the policy does not name it."""

from unittest.mock import Mock

from support.decide.tables import table
from support.objects import hpa, scaled_object

from lab.clock import VirtualClock
from trimtab_common.deadline import Deadline
from trimtab_common.kubernetes.client import FieldConflict
from trimtab_controller.act.hpa import HpaWriter
from trimtab_controller.act.scale_to_zero import SleepWriter
from trimtab_controller.hpa_documents.ownership import restricted_to
from trimtab_controller.hpa_documents.parse import parse_autoscaler
from trimtab_controller.model.fence import Fence
from trimtab_controller.model.outcome import Result
from trimtab_controller.model.plan import ScaleWrite

METADATA = {"name": "web", "namespace": "models", "resourceVersion": "1"}


@table(("status", "result"), {"the HPA's zero": ("True", Result.DONE), "a person's zero": ("False", Result.REFUSED)})
def test_only_the_hpas_own_zero_is_ended_for_it(status, result):
    conditions = [{"type": "ScaledToZero", "status": status}]
    objects = {
        "web": hpa(least=1) | {"metadata": METADATA, "status": {"conditions": conditions}},
        "v1": {"resources": [{"name": "deployments", "kind": "Deployment"}]},
        "scale": {"metadata": {"resourceVersion": "7"}, "spec": {"replicas": 0}, "status": {}},
    }
    written_replicas = []

    def apply(_path, body, *, dry_run=False, **_):
        if dry_run:
            raise FieldConflict("conflict", ("somebody",), (".spec.replicas",))
        written_replicas.append(body["spec"]["replicas"])

    kube = Mock(get=lambda path, **_: objects[path.rpartition("/")[2]], apply=apply)
    write = ScaleWrite("models", "web", 0, 1, "a task waits")
    written = SleepWriter(kube, HpaWriter(kube)).write(
        write, at=0.0, fence=Fence(1, lambda: True), deadline=Deadline.after(9, VirtualClock())
    )
    assert (written.result, written_replicas) == (result, [1] if result is Result.DONE else [])


@table(
    ("raw", "moved"),
    {
        "an HPA with a minimum of 0": (hpa(least=0), ("minReplicas",)),
        "another HPA": (hpa(least=1), ()),
        "a ScaledObject with a minimum of 0": (scaled_object(minReplicaCount=0), ()),
    },
)
def test_a_native_zero_puts_the_minimum_among_the_moved_fields(raw, moved):
    assert restricted_to(parse_autoscaler(raw | {"metadata": METADATA}), ()).moved == moved
