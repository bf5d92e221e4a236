"""Restoring HPAs after their policy is removed, and when that calls the API server."""

import pytest
import structlog

from lab.clock import VirtualClock
from trimtab_common.deadline import Deadline
from trimtab_common.errors import Denied, NotFound, Unreachable
from trimtab_common.policy.schema import LoadPolicy
from trimtab_controller.act.hpa_restore import Restorer
from trimtab_controller.model.fence import Fence
from trimtab_controller.model.outcome import Outcome, Result


def policy(name="web", *, scaling=True, workload=None, kind="Deployment", mode="enforce"):
    section = {"scaleTargetRef": {"kind": kind, "name": workload or name}}
    spec = {"instances": {"selector": {"app": name}}, "signals": {"preset": "fastapi"}, "mode": mode}
    return LoadPolicy.model_validate(
        {
            "apiVersion": "trimtab/v1",
            "kind": "LoadPolicy",
            "metadata": {"name": name, "namespace": "models"},
            "spec": {**spec, **({"scaling": section} if scaling else {})},
        }
    )


def live(mark="models/web", installation="trimtab", manager="trimtab", **metadata):
    annotations = {"trimtab/policy": mark, "trimtab/installation": installation}
    entry = {"manager": manager, "operation": "Apply", "fieldsV1": {}}
    named = {
        "name": "web-hpa",
        "resourceVersion": "1",
        "namespace": "models",
        "annotations": annotations,
        "managedFields": [entry],
    }
    return {
        "metadata": {**named, **metadata},
        "spec": {"scaleTargetRef": {"kind": "Deployment", "name": "web"}, "maxReplicas": 9},
    }


LEADS = Fence(1, lambda: True)


class Bench:
    """A restorer, its clock, the API server and the actor in one."""

    def __init__(self, *items, first=None, installation="trimtab"):
        self.items, self.asked, self.given = list(items), [], []
        self.clock = VirtualClock()
        self.raises, self.result = None, Result.DONE
        first = first or [policy(), policy("other")]
        self.restorer = Restorer(self, self, installation, structlog.get_logger(), first, clock=self.clock)

    def get(self, path, *, query=None, deadline):
        del query, deadline
        if "/namespaces/" not in path:  # the server knows that API
            return {}
        keda = [item for item in self.items if item.get("kind") == "ScaledObject"]
        if not path.endswith("/horizontalpodautoscalers"):
            if not keda or not path.endswith("/scaledobjects"):
                raise NotFound("Kubernetes", "the server could not find the requested resource")
            return {"items": keda if "/models/" in path else []}
        self.asked.append(path.split("/")[5])
        if self.raises:
            raise self.raises
        return {"items": [item for item in self.items if item not in keda] if "/models/" in path else []}

    def give_back(self, found, fence, deadline, *, renamed):
        del fence, deadline
        mark = found.annotations["trimtab/policy"]
        self.given.append((mark, "renamed" if renamed else "gone"))
        if self.result is Result.DONE:
            self.items = []
        return (Outcome(mark, "hpa", self.result, "words"),)

    def run(self, seconds, fence=LEADS):
        for _ in range(int(seconds)):
            self.restorer.tick(fence, Deadline.after(5, self.clock))
            self.clock.advance(1.0)
        return self.given


OTHER = policy("other")


def test_policy_counts_as_removed_only_after_a_minute_of_absence():
    bench = Bench(live())
    bench.run(100)
    bench.restorer.changed([OTHER])
    assert bench.run(59) == []
    bench.restorer.changed([policy(), OTHER])
    assert bench.run(200) == []
    bench.restorer.changed([OTHER])
    assert bench.run(62) == [("models/web", "gone")]


@pytest.mark.parametrize(
    ("then", "given"),
    [
        pytest.param([OTHER], ["gone"], id="its file is gone"),
        pytest.param([policy(scaling=False), OTHER], ["gone"], id="its scaling section is gone"),
        pytest.param([policy(workload="another"), OTHER], ["gone"], id="it scales another workload"),
        pytest.param([policy("renamed", workload="web"), OTHER], ["renamed"], id="it has another name"),
        pytest.param([policy("renamed", workload="web", mode="observe")], [], id="another name, and it only observes"),
        pytest.param([policy(mode="observe"), OTHER], [], id="it only observes: its HPA stays as it is"),
    ],
)
def test_hpa_is_restored_only_when_its_policy_no_longer_manages_it(then, given):
    bench = Bench(live())
    bench.restorer.changed(then)
    assert [how for _, how in bench.run(200)] == given


@pytest.mark.parametrize(("named", "given"), [("web-scaler", []), ("another", ["gone"])], ids=["steered", "gone"])
def test_scaled_object_is_matched_by_its_own_name(named, given):
    steers = policy(workload=named, kind="ScaledObject")
    bench = Bench({**live(name="web-scaler"), "kind": "ScaledObject"}, first=[steers])
    assert [how for _, how in bench.run(100)] == given


@pytest.mark.parametrize(
    ("item", "given"),
    [
        pytest.param(live("models/gone"), 1, id="ours, of a policy that is no more"),
        pytest.param(live("models/gone", installation="elsewhere"), 0, id="of another installation"),
        pytest.param(live("models/gone", manager="kubectl"), 0, id="a copy: nothing of it is ours"),
        pytest.param(live("models/gone", deletionTimestamp="now"), 0, id="being deleted"),
        pytest.param(live(), 0, id="steered"),
    ],
)
def test_hpas_left_by_an_earlier_run_are_found_at_startup(item, given):
    assert len(Bench(item).run(100)) == given


@pytest.mark.parametrize("stopped", ["models/web", ""], ids=["its own file", "one that does not tell its policies"])
def test_invalid_policy_does_not_count_as_removed(stopped):
    bench = Bench(live())
    bench.restorer.changed([OTHER], frozenset({stopped}))
    assert bench.run(200) == []


def test_nothing_is_restored_without_an_installation_id():
    bench = Bench(live("models/gone"), installation="")
    assert bench.run(200) == []
    assert bench.asked == []


def test_no_api_calls_once_all_is_restored_or_while_on_standby():
    bench = Bench()
    bench.run(200)
    assert bench.asked == ["models", "trimtab"]
    bench.run(200, fence=None)
    assert len(bench.asked) == 2
    bench.run(200)
    assert len(bench.asked) == 4


def test_hpa_is_restored_by_the_replica_that_owns_its_shard():
    bench = Bench(live("models/gone"))
    assert bench.run(200, Fence(1, lambda: True, covers=lambda policy: policy != "models/gone")) == []


def test_failed_restore_is_retried_and_forbidden_namespaces_are_skipped():
    bench = Bench(live("models/gone"))
    bench.result = Result.REFUSED
    with structlog.testing.capture_logs() as logs:
        assert len(bench.run(121)) == 3
    assert len(logs) == 1, "told once"
    bench.raises = Unreachable("Kubernetes", "down")
    bench.run(60)
    bench.raises = Denied("Kubernetes", "403")
    asked = len(bench.asked)
    bench.run(200)
    assert len(bench.asked) == asked + 2
