"""The write of a scale-down hold rereads the autoscaler, and yields to whatever has changed since the tick."""

from dataclasses import replace
from unittest.mock import Mock

import pytest
from support.decide.decide_world import policy
from support.objects import hpa

from trimtab_common.deadline import Deadline
from trimtab_common.errors import Conflict, Denied, Rejected
from trimtab_controller.act.conflict_backoff import BACKOFF_SECONDS
from trimtab_controller.act.kubernetes import ScalingWriter
from trimtab_controller.act.write_batch import WriteBatch
from trimtab_controller.hpa_documents.parse import INSTALLATION, ORIGINAL, POLICY, SCALE_DOWN_HOLD, parse_autoscaler
from trimtab_controller.model.fence import Fence
from trimtab_controller.model.outcome import Result
from trimtab_controller.model.plan import BoundsGuard, HpaWrite, Plan
from trimtab_controller.model.snapshot import Known, ScaleView, ServiceSnapshot, Unknown

KEY = "models/m"
GUARD = BoundsGuard(4, 4, 10, 4)


def raw(minimum=4, *, owner="trimtab", is_held=False, marks=(), **metadata):
    """Return an HPA that Helm deploys with a minimum of 2."""
    body = hpa("m", least=minimum)
    annotations = {POLICY: KEY, INSTALLATION: "here", ORIGINAL: '{"minReplicas":2,"maxReplicas":10}'} | dict(marks)
    owners = [("trimtab", "maxReplicas"), ("helm", "scaleTargetRef"), (owner, "minReplicas")]
    entries = [{"manager": m, "operation": "Apply", "fieldsV1": {"f:spec": {f"f:{field}": {}}}} for m, field in owners]
    if is_held:
        annotations[SCALE_DOWN_HOLD] = "held"
        body["spec"]["behavior"] = {"scaleDown": {"selectPolicy": "Disabled"}}
    annotations = {name: value for name, value in annotations.items() if value is not None}
    body["metadata"] |= {"namespace": "models", "annotations": annotations, "managedFields": entries, **metadata}
    body["metadata"]["resourceVersion"] = "1"
    return body


class Scene:
    """A writer, and an API server that accepts its writes."""

    def __init__(self, clock):
        self.kube = Mock(**{"apply.return_value": raw(is_held=True), "merge.return_value": raw()})
        self._clock = clock
        self._writer = ScalingWriter(self.kube, "test", "here", clock)

    def tick(self, seen, fresh=None, *, mode="enforce", replicas=4, planned=None, guard=GUARD):
        """Update the hold after a tick that has `seen` the HPA; return the outcomes."""
        self.kube.reset_mock()
        self.kube.get.return_value = fresh or seen
        view = parse_autoscaler(seen)
        write = planned and HpaWrite("models", "m", view.spec, replace(view.spec, min_replicas=planned), "")
        scale = Unknown("timeout") if replicas is None else Known(ScaleView(replicas, replicas))
        service = ServiceSnapshot(KEY, 0.0, (), hpa=Known(view), scale=scale)
        batch = WriteBatch("Kubernetes", Fence(1, lambda: True), Deadline.after(9, self._clock))
        rules = policy(mode=mode, scaling={"scaleTargetRef": {"name": "m"}, "minReplicas": 2})
        self._writer.update_hold(rules, Plan(KEY, 0.0, hpa=write, guard=guard), service, batch)
        return [outcome for outcomes in batch.outcomes.values() for outcome in outcomes]

    def calls(self):
        """Return the last tick's requests, with each Event as its reason."""
        return [call.args[1]["reason"] if call[0] == "create" else call[0] for call in self.kube.method_calls]


@pytest.fixture
def scene(clock):
    return Scene(clock)


SET = ["get", "apply", "TrimtabProtected"]
RELEASE = ["get", "merge", "TrimtabUnprotected"]
HELD = raw(is_held=True)
RESET = raw(2, owner="helm", is_held=True)
UNADOPTED = raw(2, owner="helm", marks={POLICY: None, INSTALLATION: None, ORIGINAL: None})


@pytest.mark.parametrize(
    ("seen", "fresh", "options", "calls"),
    [
        pytest.param(raw(), None, {}, SET, id="set"),
        pytest.param(UNADOPTED, raw(), {"planned": 4}, SET, id="set in the tick that adopts and raises"),
        pytest.param(raw(), None, {"planned": 5}, ["get"], id="the raise has failed"),
        pytest.param(raw(), raw(3), {"planned": 3}, ["get"], id="the minimum has just been lowered"),
        pytest.param(raw(), raw(marks={POLICY: None}), {}, ["get"], id="no longer adopted"),
        pytest.param(raw(), None, {"guard": None}, [], id="not steered"),
        pytest.param(HELD, None, {}, [], id="a steady fleet costs no request"),
        pytest.param(HELD, None, {"replicas": 5}, RELEASE, id="above the minimum"),
        pytest.param(HELD, None, {"mode": "observe", "replicas": None}, RELEASE, id="observe"),
        pytest.param(RESET, None, {"planned": 4}, [], id="a restore has failed"),
        pytest.param(RESET, HELD, {}, ["get"], id="restored since the tick"),
        pytest.param(RESET, None, {"replicas": None}, [], id="the replicas are not known"),
        pytest.param(raw(is_held=True, marks={INSTALLATION: "there"}), None, {"mode": "observe"}, [], id="not ours"),
        pytest.param(HELD, raw(is_held=True, marks={POLICY: "models/n"}), {"replicas": 5}, ["get"], id="renamed"),
        pytest.param(
            raw(is_held=True, labels={"app.kubernetes.io/managed-by": "keda-operator"}),
            None,
            {"mode": "observe"},
            [],
            id="KEDA's copy",
        ),
    ],
)
def test_the_hold_is_written_only_if_a_fresh_read_calls_for_it(scene, seen, fresh, options, calls):
    scene.tick(seen, fresh, **options)
    assert scene.calls() == calls


def test_a_write_that_races_with_the_hpas_status_is_repeated(scene):
    scene.kube.merge.side_effect = [Conflict("Kubernetes", "modified"), raw()]
    scene.tick(HELD, replicas=5)
    assert scene.calls() == ["get", "merge", *RELEASE]


@pytest.mark.parametrize(
    "answer",
    [Denied("Kubernetes", "by policy"), Rejected("Kubernetes", "by policy"), raw()],
    ids=["403", "422", "dropped"],
)
def test_a_hold_that_the_cluster_does_not_accept_is_reported_and_tried_again_later(scene, clock, answer):
    scene.kube.apply.side_effect = [answer, HELD]
    assert scene.tick(raw())[0].result is Result.REFUSED
    assert scene.kube.create.call_args.args[1]["type"] == "Warning"
    scene.tick(raw())
    assert "apply" not in scene.calls()
    clock.advance(BACKOFF_SECONDS)
    scene.tick(raw())
    assert scene.calls() == SET
