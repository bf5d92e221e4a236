"""The write of a scale-down hold rereads the autoscaler, and yields to whatever has changed since the tick."""

from dataclasses import replace
from unittest.mock import Mock

import pytest
from support.decide.decide_world import policy
from support.objects import hpa

from trimtab_common.deadline import Deadline
from trimtab_common.errors import Conflict, Denied, Rejected
from trimtab_common.settings import Settings
from trimtab_controller.act.actor import Actor
from trimtab_controller.act.conflict_backoff import BACKOFF_SECONDS
from trimtab_controller.act.hpa import HpaWriter
from trimtab_controller.act.kubernetes import ScalingWriter
from trimtab_controller.act.write_batch import WriteBatch
from trimtab_controller.hpa_documents.parse import INSTALLATION, ORIGINAL, POLICY, SCALE_DOWN_HOLD, parse_autoscaler
from trimtab_controller.model.fence import Fence
from trimtab_controller.model.outcome import Result
from trimtab_controller.model.plan import BoundsGuard, HpaWrite, Plan
from trimtab_controller.model.snapshot import Known, ScaleView, ServiceSnapshot, Snapshot, Unknown
from trimtab_controller.model.tick import TickReport

KEY = "models/m"
SCALING = {"scaleTargetRef": {"name": "m"}, "minReplicas": 2}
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

    def tick(self, seen, fresh=None, *, mode="enforce", replicas=4, planned=None, guard=GUARD, leads=(True, True)):
        """Update the hold after a tick that has `seen` the HPA; return the outcomes.

        Args:
            leads: whether this replica leads before the read, and after it.
        """
        self.kube.reset_mock()
        self.kube.get.return_value = fresh or seen
        view = parse_autoscaler(seen)
        write = planned and HpaWrite("models", "m", view.spec, replace(view.spec, min_replicas=planned), "")
        scale = Unknown("timeout") if replicas is None else Known(ScaleView(replicas, replicas))
        service = ServiceSnapshot(KEY, 0.0, (), hpa=Known(view), scale=scale)
        batch = WriteBatch("Kubernetes", Fence(1, lambda: leads[self.kube.get.called]), Deadline.after(9, self._clock))
        rules = policy(mode=mode, scaling=SCALING)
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
        pytest.param(raw(), raw(deletionTimestamp="2027-01-01T00:00:00Z"), {}, ["get"], id="being deleted"),
        pytest.param(raw(), None, {"leads": (True, False)}, ["get"], id="the lease is lost during the read"),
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


@pytest.mark.parametrize("is_covered", [True, False], ids=["its own shard", "another replica's shard"])
def test_a_replica_releases_only_the_holds_of_its_own_policies(scene, clock, is_covered):
    scene.kube.get.return_value = HELD
    service = ServiceSnapshot(KEY, 0.0, (), hpa=Known(parse_autoscaler(HELD)))
    report = TickReport(0.0, Snapshot(0.0, {KEY: service}), (Plan(KEY, 0.0),))
    actor = Actor(Settings(), kube=scene.kube, redis=Mock(), installation="here", clock=clock)
    fence = Mock(covers=lambda _: is_covered)
    actor.update_scale_down_holds([policy(mode="observe", scaling=SCALING)], report, fence, Deadline.after(9, clock))
    assert scene.calls() == (RELEASE if is_covered else [])


def test_the_write_that_lowers_the_minimum_says_that_it_ends_the_hold(clock):
    kube = Mock(**{"get.return_value": HELD, "apply.return_value": raw(3)})
    before = parse_autoscaler(HELD).spec
    written = HpaWriter(kube, clock=clock).write(
        HpaWrite("models", "m", before, replace(before, min_replicas=3), "low load"),
        policy=KEY,
        scaling=policy(scaling=SCALING).spec.scaling,
        at=0.0,
        fence=Fence(1, lambda: True),
        deadline=Deadline.after(9, clock),
    )
    assert written.detail.endswith("(low load); scale-down is no longer held")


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
