"""Policies and readings of workers that take their tasks from a backlog."""

from support.decide.decide_world import instance

from trimtab_common.policy.schema import LoadPolicy
from trimtab_controller.model.backlog import BacklogView
from trimtab_controller.model.snapshot import Known, QueueView, Unknown

SCALING = {"scaleTargetRef": {"name": "m"}, "minReplicas": 1, "maxReplicas": 20}
UNREADABLE = {"backlog": Unknown("NOPERM"), "queue": Unknown("NOPERM")}


def bare_policy(**spec):
    """Return a policy without `instances` and `signals`."""
    return LoadPolicy.model_validate(
        {
            "apiVersion": "trimtab/v1",
            "kind": "LoadPolicy",
            "metadata": {"name": "m", "namespace": "models"},
            "spec": {"backlog": {"list": "tasks"}, "scaling": SCALING, **spec},
        }
    )


def bare_workers(count=2, **fields):
    """Return pods that report no metrics."""
    return [instance(f"m-{n}", rate=None, cpu=None, latency=None, errors=None, **fields) for n in range(count)]


def readings(listed=0, **fields):
    """Return the snapshot's fields for a backlog."""
    backlog = BacklogView(listed, **fields)
    return {"backlog": Known(backlog), "queue": Known(QueueView(backlog.waiting, 0, in_list=backlog.waiting))}
