"""The actor applies a tick's plans to Redis and Kubernetes, and isolates their failures."""

import copy
import re
import socket

import pytest
from support.eventually import PATIENCE_SECONDS
from support.scripted_api import Answer, field_conflict, refusal
from support.socket_timeouts import SocketTimeouts

from trimtab.contract import Keys
from trimtab_common.deadline import Deadline
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.settings import Settings
from trimtab_controller.act.actor import Actor
from trimtab_controller.clients.redis import connect
from trimtab_controller.model.fence import Fence
from trimtab_controller.model.outcome import Result
from trimtab_controller.model.plan import Actuator, Hold, HpaWrite, Plan, Publish
from trimtab_controller.model.reason import Code
from trimtab_controller.model.snapshot import HpaSpec, ResourceTarget

pytestmark = pytest.mark.integration

TARGETS = (ResourceTarget("cpu", 70), ResourceTarget("memory", 80))
BEFORE = HpaSpec("Deployment", "svc", 2, 10, TARGETS)
AFTER = HpaSpec("Deployment", "svc", 4, 10, TARGETS)


def make_policy(name="svc", mode="enforce"):
    return LoadPolicy.model_validate(
        {
            "apiVersion": "trimtab/v1",
            "kind": "LoadPolicy",
            "metadata": {"name": name, "namespace": "models"},
            "spec": {
                "mode": mode,
                "instances": {"selector": {"service": name}},
                "signals": {"preset": "fastapi"},
                "scaling": {"scaleTargetRef": {"name": "svc"}, "minReplicas": 2},
            },
        }
    )


def make_task(name="svc", *, before=BEFORE, after=AFTER, publish=True, hpa=True, holds=(), **policy):
    what = Publish((), 40, panic=False, valid_for_seconds=60)
    write = HpaWrite("models", f"{name}-hpa", before, after, "backlog of 30")
    plan = Plan(
        f"models/{name}", 1000.0, what if publish else None, write if hpa else None, (), holds, hpa_name=write.name
    )
    return make_policy(name, **policy), plan


def metric(name, percent):
    return {
        "type": "Resource",
        "resource": {"name": name, "target": {"type": "Utilization", "averageUtilization": percent}},
    }


class Hpas:
    """HPAs by name. Applies as the server does, as far as these tests look; posts of Events are kept."""

    def __init__(self, *names):
        self.hpas = {name: self.made_by_hand(name) for name in names}
        self.events = []

    @staticmethod
    def made_by_hand(name):
        return {
            "metadata": {
                "name": name,
                "namespace": "models",
                "uid": f"uid-{name}",
                "resourceVersion": "7",
                "managedFields": [{"manager": "kubectl-client-side-apply", "operation": "Update"}],
            },
            "spec": {
                "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "svc"},
                "minReplicas": 2,
                "maxReplicas": 10,
                "metrics": [metric("cpu", 70), metric("memory", 80)],
            },
            "status": {"currentReplicas": 3, "desiredReplicas": 3},
        }

    def __call__(self, request):
        if request.path.endswith("/events"):
            self.events.append(request.body)
            return Answer(201, request.body)
        name = request.path.rpartition("/")[2]
        if request.method == "GET":
            return Answer(200, copy.deepcopy(self.hpas[name])) if name in self.hpas else None
        hpa = self.hpas.setdefault(name, {"metadata": {"name": name, "uid": f"uid-{name}"}, "spec": {}})
        hpa["spec"].update(request.body["spec"])
        metadata = hpa["metadata"]
        metadata["annotations"] = {**metadata.get("annotations", {}), **request.body["metadata"]["annotations"]}
        metadata["labels"] = {**metadata.get("labels", {}), **request.body["metadata"].get("labels", {})}
        metadata["managedFields"] = [*metadata.get("managedFields", []), {"manager": "trimtab", "operation": "Apply"}]
        metadata["resourceVersion"] = str(int(metadata.get("resourceVersion", "0")) + 1)
        return Answer(200, copy.deepcopy(hpa))

    def reasons(self):
        return [event["reason"] for event in self.events]


@pytest.fixture
def hpas(api):
    api.handler = Hpas("svc-hpa", "a-hpa", "b-hpa", "c-hpa")
    return api.handler


class VirtualActor(Actor):
    """An actor that keeps its virtual clock, so that `act` can set deadlines on it."""

    def __init__(self, settings, *, clock, **clients):
        super().__init__(settings, clock=clock, **clients)
        self.clock = clock


@pytest.fixture
def actor(redis, kube, clock):
    made = VirtualActor(Settings(), kube=kube, redis=redis, clock=clock)
    yield made
    made.close()


def act(actor, *tasks, fence=None, seconds=3600):
    return actor.act(tasks, fence or Fence(1, lambda: True), Deadline.after(seconds, actor.clock))


def results(outcomes):
    return [(outcome.policy.rpartition("/")[2], outcome.actuator, outcome.result.value) for outcome in outcomes]


def test_all_writes_of_a_tick_are_applied_in_order(actor, api, hpas, redis):
    outcomes = act(actor, make_task("a"), make_task("b"))
    assert results(outcomes) == [
        ("a", "publish", "done"),
        ("a", "hpa", "done"),
        ("a", "event", "done"),
        ("b", "publish", "done"),
        ("b", "hpa", "done"),
        ("b", "event", "done"),
    ]
    assert outcomes[1].detail == (
        "HPA a-hpa: min 2, max 10, cpu 70 %, memory 80 % -> min 4, max 10, cpu 70 %, memory 80 % (backlog of 30). "
        "From now on policy models/a moves its minReplicas. "
        "To stop that: kubectl annotate hpa a-hpa -n models --overwrite trimtab/paused=true "
        "--field-manager=trimtab-user"
    )
    assert redis.get(Keys("models/a").limit) == "40"
    assert hpas.hpas["a-hpa"]["spec"]["minReplicas"] == 4
    assert hpas.hpas["a-hpa"]["metadata"]["annotations"]["trimtab/policy"] == "models/a"
    assert [request.query["force"] for request in api.sent("PATCH")] == ["false", "false"]
    event = hpas.events[0]
    assert (event["reason"], event["type"], event["regarding"]["uid"]) == ("TrimtabAdopted", "Normal", "uid-a-hpa")
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}Z", event["eventTime"])
    assert event["reportingInstance"]


def test_an_absent_hpa_is_created(actor, api, hpas):
    outcomes = act(actor, make_task("new", before=None, publish=False))
    assert results(outcomes)[0] == ("new", "hpa", "done")
    assert outcomes[0].detail.startswith("HPA new-hpa: created with min 4, max 10")
    assert hpas.hpas["new-hpa"]["metadata"]["labels"] == {"app.kubernetes.io/managed-by": "trimtab"}
    assert "resourceVersion" not in api.sent("PATCH")[0].body["metadata"]


@pytest.mark.usefixtures("hpas")
def test_up_to_date_hpa_is_not_rewritten(actor, api):
    act(actor, make_task(publish=False))
    again = act(actor, make_task(before=AFTER, publish=False))
    assert results(again) == [("svc", "hpa", "unchanged")]
    assert len(api.sent("PATCH")) == 1


def test_nothing_is_written_for_a_policy_that_only_observes(actor, api, redis):
    outcomes = act(actor, make_task(mode="observe", holds=(Hold("hpa", Code.Paused(why="x")),)))
    assert results(outcomes) == []
    assert api.requests == []
    assert redis.keys("*") == []


def test_first_adoption_takes_over_manually_set_fields_once(actor, api, hpas):
    script_after_get(api, field_conflict("kubectl-client-side-apply", "helm"))
    outcomes = act(actor, make_task(publish=False))
    assert results(outcomes)[0] == ("svc", "hpa", "done")
    assert [request.query["force"] for request in api.sent("PATCH")] == ["false", "true"]
    assert '"minReplicas":2' in hpas.hpas["svc-hpa"]["metadata"]["annotations"]["trimtab/original"]


def script_after_get(api, *answers):
    """The next answers to writes; reads are answered as ever."""
    inner, waiting = api.handler, list(answers)

    def handler(request):
        if waiting and request.method == "PATCH":
            return waiting.pop(0)
        return inner(request)

    api.handler = handler


def test_hpa_taken_by_another_manager_since_the_read_is_skipped_and_reported_once(actor, api, hpas):
    owned = {"f:spec": {"f:minReplicas": {}}}
    hpas.hpas["svc-hpa"]["metadata"]["managedFields"] = [{"manager": "argocd-controller", "fieldsV1": owned}]
    assert results(act(actor, make_task(publish=False))) == [("svc", "hpa", "refused"), ("svc", "event", "done")]
    (outcome,) = act(actor, make_task(publish=False))
    assert "argocd-controller keeps minReplicas" in outcome.detail
    assert api.sent("PATCH") == []
    assert [(event["reason"], event["type"]) for event in hpas.events] == [("TrimtabHeld", "Warning")]


@pytest.mark.parametrize(
    ("answer", "words"),
    [
        pytest.param(refusal(403, "cannot patch"), "403 cannot patch", id="403"),
        pytest.param(refusal(422, "maxReplicas must be greater"), "422 maxReplicas", id="422"),
        pytest.param(refusal(429, "slow down", headers={"Retry-After": "600"}), "429 slow down", id="429"),
        pytest.param(refusal(500, "etcd is gone"), "500 etcd is gone", id="500"),
        pytest.param(Answer(how="close"), "closed connection", id="close"),
        pytest.param(Answer(how="hang"), f"no answer within {PATIENCE_SECONDS} s", id="hang"),
    ],
)
def test_a_refused_write_is_one_line_and_stops_nothing_else(actor, api, hpas, redis, answer, words):
    script_after_get(api, answer)
    outcomes = act(actor, make_task())
    assert results(outcomes) == [("svc", "publish", "done"), ("svc", "hpa", "failed")]
    assert words in outcomes[1].detail
    assert "\n" not in outcomes[1].detail
    assert outcomes[1].system == "Kubernetes"
    assert redis.get(Keys("models/svc").limit) == "40"
    assert hpas.events == []


def change_before_writes(api, hpas, changes):
    """Let each of the next writes lose a race against one of these changes to the HPA."""
    pending = list(changes)

    def handler(request):
        if not (pending and request.method == "PATCH"):
            return hpas(request)
        live = hpas.hpas["svc-hpa"]
        for section, fields in pending.pop(0).items():
            live[section].update(fields)
        live["metadata"]["resourceVersion"] = str(int(live["metadata"]["resourceVersion"]) + 1)
        return refusal(409, "the object has been modified")

    api.handler = handler


STATUS_UPDATE = {"status": {"currentReplicas": 2}}


def test_a_write_that_conflicts_with_status_updates_succeeds_in_the_same_tick(actor, api, hpas):
    change_before_writes(api, hpas, [STATUS_UPDATE] * 2)
    outcomes = act(actor, make_task(publish=False))
    assert results(outcomes) == [("svc", "hpa", "done"), ("svc", "event", "done")]
    assert [request.body["metadata"]["resourceVersion"] for request in api.sent("PATCH")] == ["7", "8", "9"]


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        pytest.param([{"spec": {"maxReplicas": 3}}], "changed since it was read", id="an edit"),
        pytest.param([{"metadata": {"annotations": {"trimtab/paused": "true"}}}], "paused", id="a pause"),
        pytest.param([STATUS_UPDATE] * 3, "changed while being written", id="constant status updates"),
    ],
)
def test_a_write_is_abandoned_after_a_concurrent_edit_or_repeated_conflicts(actor, api, hpas, changes, words):
    change_before_writes(api, hpas, changes)
    outcomes = act(actor, make_task())
    assert results(outcomes) == [("svc", "publish", "done"), ("svc", "hpa", "refused")]
    assert words in outcomes[1].detail
    assert outcomes[1].system == ""
    assert len(api.sent("PATCH")) == len(changes)


@pytest.mark.usefixtures("hpas")
def test_a_forbidden_namespace_does_not_stop_the_next_policy(actor, api):
    script_after_get(api, refusal(403, "no"))
    outcomes = act(actor, make_task("a", publish=False), make_task("b", publish=False))
    assert results(outcomes) == [("a", "hpa", "failed"), ("b", "hpa", "done"), ("b", "event", "done")]


@pytest.mark.usefixtures("hpas")
def test_unreachable_api_server_is_called_once_per_tick(actor, api, clock):
    api.handler = lambda _request: Answer(how="hang")
    outcomes = act(actor, *[make_task(name) for name in ("a", "b", "c")])
    assert results(outcomes) == [
        (name, actuator, result)
        for name in ("a", "b", "c")
        for actuator, result in (("publish", "done"), ("hpa", "failed"))
    ]
    assert len({outcome.detail for outcome in outcomes if outcome.actuator == "hpa"}) == 1
    assert (len(api.requests), clock.elapsed) == (1, PATIENCE_SECONDS)


@pytest.mark.parametrize("broken", [refusal(500, "failed calling webhook"), Answer(how="hang")], ids=["500", "hang"])
def test_hpa_with_a_failing_webhook_does_not_block_the_others_for_long(actor, api, hpas, clock, broken):
    down = {"a-hpa", "b-hpa", "c-hpa"}  # as when the API server itself is down
    api.handler = lambda r: broken if r.method == "PATCH" and r.path.rpartition("/")[2] in down else hpas(r)
    tasks = [make_task(name, publish=False) for name in ("a", "b", "c")]
    for tick in range(6):
        down.difference_update({"c-hpa"} if tick == 3 else ())
        act(actor, *tasks)
        clock.advance(15)
    moved = {name for name, hpa in hpas.hpas.items() if hpa["spec"]["minReplicas"] != 2}
    assert (moved, hpas.hpas["c-hpa"]["spec"]["minReplicas"]) == ({"c-hpa"}, 4)


@pytest.mark.usefixtures("hpas")
def test_hanging_redis_is_called_once_and_does_not_delay_kubernetes_writes(kube, clock, monkeypatch):
    sockets = SocketTimeouts(clock, monkeypatch)
    with socket.socket() as hung:
        hung.bind(("127.0.0.1", 0))
        hung.listen(20)
        sockets.silent_ports.add(hung.getsockname()[1])
        settings = Settings(redis_url=f"redis://127.0.0.1:{hung.getsockname()[1]}/0", redis_timeout_seconds=7.0)
        client = connect(settings)
        actor = VirtualActor(settings, kube=kube, redis=client, clock=clock)
        outcomes = act(actor, *[make_task(name) for name in ("a", "b", "c")])
        assert [r for r in results(outcomes) if r[1] == "publish"] == [
            (n, "publish", "failed") for n in ("a", "b", "c")
        ]
        assert [r for r in results(outcomes) if r[1] == "hpa"] == [(n, "hpa", "done") for n in ("a", "b", "c")]
        assert {outcome.system for outcome in outcomes if outcome.result is Result.FAILED} == {"Redis"}
        assert (sockets.connects.count(7.0), clock.elapsed) == (1, 7.0)
        actor.close()
        client.close()


@pytest.mark.usefixtures("hpas")
def test_losing_leadership_mid_tick_stops_all_writes(actor, api, redis):
    outcomes = act(actor, make_task("a"), make_task("b"), fence=Fence(1, lambda: False))
    assert {(outcome.actuator, outcome.result) for outcome in outcomes} == {
        ("publish", Result.REFUSED),
        ("hpa", Result.REFUSED),
    }
    assert redis.keys("*") == []
    assert api.requests == []


@pytest.mark.usefixtures("hpas")
def test_leadership_is_rechecked_right_before_the_apply(actor, api):
    def valid():
        return not api.requests  # lost while the HPA was being read

    outcomes = act(actor, make_task(publish=False), fence=Fence(1, valid))
    assert results(outcomes) == [("svc", "hpa", "refused")]
    assert [request.method for request in api.requests] == ["GET"]


@pytest.mark.usefixtures("hpas")
def test_an_older_epoch_may_not_publish(actor, redis):
    redis.hset(Keys("models/svc").fence, mapping={"epoch": 9, "seq": 3})
    outcomes = act(actor, make_task(hpa=False))
    assert results(outcomes) == [("svc", "publish", "refused")]
    assert "epoch 9" in outcomes[0].detail


@pytest.mark.usefixtures("hpas")
def test_a_fence_of_one_policy_stops_no_other_policy(actor, redis):
    redis.hset(Keys("models/a").fence, mapping={"epoch": 9, "seq": 3})
    outcomes = act(actor, make_task("a", hpa=False), make_task("b", hpa=False))
    assert results(outcomes) == [("a", "publish", "refused"), ("b", "publish", "done")]


def test_a_deadline_that_has_passed_writes_nothing(actor, api, redis):
    outcomes = act(actor, make_task(), seconds=0)
    assert {outcome.detail for outcome in outcomes} == {"no time left in this tick"}
    assert api.requests == []
    assert redis.keys("*") == []


@pytest.mark.usefixtures("hpas")
def test_exception_in_one_write_is_reported_and_contained(actor):
    broken = make_task("a", hpa=False)
    object.__setattr__(broken[1].publish, "valid_for_seconds", float("nan"))
    outcomes = act(actor, broken, make_task("b", hpa=False))
    assert results(outcomes) == [("a", "publish", "failed"), ("b", "publish", "done")]
    assert re.match(r"a bug in Trimtab: ValueError: .* \(\w+\.py:\d+\)$", outcomes[0].detail)


def held(reason, field="minReplicas"):
    return Hold(field, reason, actuator=Actuator.HPA)


def test_held_hpa_emits_one_event_even_if_its_numbers_change(actor, hpas):
    for seconds in (30, 31):
        holds = (held(Code.MissingData(what=f"{seconds} s")), Hold("weights", Code.NoInstance(what="ready")))
        act(actor, make_task(publish=False, hpa=False, holds=holds))
    assert [(event["reason"], event["type"], event["note"]) for event in hpas.events] == [
        ("TrimtabHeld", "Warning", "minReplicas: missing data: 30 s")
    ]


@pytest.mark.parametrize(
    ("reason", "types"),
    [
        pytest.param(Code.Paused(why="x"), ["Normal"], id="a person's decision is no warning"),
        pytest.param(Code.Cooldown(seconds=9.0), [], id="the next step is not due yet"),
        pytest.param(Code.Refused(message="x"), ["Warning"], id="refused"),
        pytest.param(Code.ReplicasDoNotHelp(share=0.5), ["Warning"], id="more replicas do not help"),
    ],
)
def test_event_type_matches_the_severity_of_the_hold(actor, hpas, reason, types):
    act(actor, make_task(publish=False, hpa=False, holds=(held(reason),)))
    assert [event["type"] for event in hpas.events] == types


def test_events_are_rate_limited(actor, hpas):
    for number in range(30):
        act(actor, make_task(publish=False, hpa=False, holds=(held(Code.Paused(why="x"), field=f"field {number}"),)))
    assert 1 <= len(hpas.events) <= 11


@pytest.mark.usefixtures("hpas")
def test_an_event_that_cannot_be_posted_does_not_undo_the_write(actor, api):
    inner = api.handler
    api.handler = lambda request: refusal(403, "no events") if request.path.endswith("/events") else inner(request)
    outcomes = act(actor, make_task(publish=False))
    assert results(outcomes) == [("svc", "hpa", "done"), ("svc", "event", "failed")]


@pytest.mark.usefixtures("hpas")
def test_an_api_server_that_comes_back_is_used_again(actor, api):
    inner = api.handler
    api.handler = lambda _request: Answer(how="hang")
    assert results(act(actor, make_task(publish=False)))[0][2] == "failed"
    api.handler = inner
    assert results(act(actor, make_task(publish=False)))[0][2] == "done"
