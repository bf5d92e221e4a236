"""A direct scale-down rereads the HPA and the workload, and yields to whatever has changed since the plan."""

from unittest.mock import Mock

import pytest
from support.objects import hpa

from lab.clock import VirtualClock
from trimtab_common.deadline import Deadline
from trimtab_controller.act.hpa import HpaWriter
from trimtab_controller.act.scale_to_zero import SleepWriter
from trimtab_controller.hpa_documents.parse import MANAGED_BY, MANAGER, PAUSED, POLICY
from trimtab_controller.model.fence import Fence
from trimtab_controller.model.outcome import Result
from trimtab_controller.model.plan import ScaleWrite


def resize(*, minimum=2, replicas=4, creator=MANAGER, annotations=None, leads=True, **metadata):
    """Lower four replicas to two, and return the result and the patches."""
    live = hpa(least=minimum)
    live["metadata"] |= {"namespace": "models", "resourceVersion": "1", "labels": {MANAGED_BY: creator}, **metadata}
    live["metadata"]["annotations"] = {POLICY: "models/web", **(annotations or {})}
    objects = {
        "web": live,
        "v1": {"resources": [{"name": "deployments", "kind": "Deployment"}]},
        "scale": {"metadata": {"resourceVersion": "7"}, "spec": {"replicas": replicas}, "status": {}},
    }
    kube = Mock(get=lambda path, **_: objects[path.rpartition("/")[2]])
    write = ScaleWrite("models", "web", 4, 2, "low load")
    written = SleepWriter(kube, HpaWriter(kube)).resize(
        write, policy="models/web", at=0.0, fence=Fence(1, lambda: leads), deadline=Deadline.after(9, VirtualClock())
    )
    return written.result, [call.args[1] for call in kube.merge.call_args_list]


def test_the_write_is_conditional_on_the_version_that_was_read():
    assert resize() == (Result.DONE, [{"metadata": {"resourceVersion": "7"}, "spec": {"replicas": 2}}])


@pytest.mark.parametrize("replicas", [0, 2])
def test_a_workload_that_has_already_shrunk_or_stopped_is_not_written(replicas):
    assert resize(replicas=replicas) == (Result.UNCHANGED, [])


@pytest.mark.parametrize(
    "change",
    [
        {"minimum": 3},
        {"replicas": 5},
        {"creator": "Helm"},
        {"annotations": {PAUSED: "in"}},
        {"annotations": {POLICY: "models/other"}},
        {"deletionTimestamp": "2027-01-01T00:00:00Z"},
        {"leads": False},
    ],
    ids=str,
)
def test_a_change_since_the_plan_stops_the_write(change):
    assert resize(**change) == (Result.REFUSED, [])
