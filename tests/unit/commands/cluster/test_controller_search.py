"""Commands find the controller's pods, choose between their answers, and say why there is none."""

import asyncio
import json
import threading
from contextlib import closing

import pytest
from support.scripted_api import Answer

from lab.ports import free_port
from trimtab_common.dashboard.server import Request
from trimtab_common.errors import ConfigError, TrimtabError
from trimtab_common.kubernetes.client import KubeApi
from trimtab_controller.cli import main
from trimtab_controller.commands.cluster.controllers import START_SECONDS, Answers, Controllers
from trimtab_controller.commands.controller_status import merge_statuses
from trimtab_controller.commands.explain import explain
from trimtab_controller.report.command_routes import MAX_PENDING, CommandRoutes

OLD_RELEASE = Answer(404, {})
CLOSED = f"http://127.0.0.1:{free_port()}"


@pytest.fixture
def add_controller(cluster, start_server):
    def add(name, answer, **options):
        server = start_server(lambda _request: answer)
        cluster.add_controller(name, server.url, **options)
        return server

    return add


@pytest.fixture
def controllers(settings, clock):
    with closing(KubeApi.connect(settings)) as kube:
        yield Controllers(kube, "trimtab", "use --redis-url", clock)


@pytest.fixture
def run_explain(cluster, capsys):
    def run(*flags):
        return main(["explain", "chat", *cluster.flags, *flags]), capsys.readouterr().err

    return run


def test_controller_of_the_previous_release_gets_a_message_with_the_next_step(add_controller, run_explain):
    add_controller("old", OLD_RELEASE)
    code, error = run_explain()
    assert code == 1
    assert "pod old runs 0.14.0 or older, which answers no commands; upgrade it" in error


def test_several_installations_are_listed_and_the_flag_chooses(add_controller, run_explain):
    first = add_controller("a", OLD_RELEASE, namespace="team-a")
    add_controller("b", Answer(400, {"error": "chat: no such policy"}), namespace="team-b")
    assert run_explain() == (2, "trimtab: Trimtab runs in the namespaces team-a, team-b; choose one with --namespace\n")
    code, error = run_explain("-n", "team-b")
    assert (code, first.requests) == (2, [])
    assert error.splitlines() == [
        "trimtab: asking the controller in namespace team-b of context staging",
        "trimtab: chat: no such policy",
    ]


@pytest.mark.parametrize(
    ("denied", "permission", "flag"),
    [
        ("all/pods", "list pods in all namespaces", "--namespace"),
        ("pods/portforward", "get and create pods/portforward in namespace trimtab", "--journal"),
    ],
)
def test_missing_permission_is_named_with_the_flag(cluster, add_controller, run_explain, denied, permission, flag):
    add_controller("a", OLD_RELEASE)
    cluster.denied.add(denied)
    code, error = run_explain()
    assert code
    assert any(permission in line and flag in line for line in error.splitlines())


def test_stated_namespace_without_a_controller_is_an_error(add_controller, run_explain):
    add_controller("ended", OLD_RELEASE, status={"phase": "Failed"})
    assert run_explain("-n", "trimtab") == (1, "trimtab: no controller runs in namespace trimtab of context staging\n")


@pytest.mark.parametrize("stage", ["pending", "not listening", "before its first tick"])
def test_starting_controller_is_waited_for(cluster, add_controller, controllers, clock, capsys, stage):
    if stage == "before its first tick":
        add_controller("a", Answer(425, {"error": "no tick yet"}))
    else:
        creating = {"phase": "Pending", "containerStatuses": [{"state": {"waiting": {"reason": "ContainerCreating"}}}]}
        cluster.add_controller("a", CLOSED, ready=False, status=creating if stage == "pending" else {})
    clock.call_later(1.5, lambda: add_controller("b", Answer(body={"from": "b"})))
    assert controllers.ask("/v1/status").documents == [{"from": "b"}]
    assert capsys.readouterr().err.count("waiting up to") == 1


def test_wait_for_a_starting_controller_ends(cluster, controllers, clock, monkeypatch):
    cluster.add_controller("a", CLOSED, ready=False, status={"phase": "Pending"})
    monkeypatch.setattr("trimtab_controller.commands.cluster.controllers.POLL_SECONDS", START_SECONDS / 2)
    started = clock.monotonic()
    with pytest.raises(TrimtabError, match="pod a is starting"):
        controllers.ask("/v1/status")
    assert clock.monotonic() - started == START_SECONDS


@pytest.mark.parametrize(
    ("status", "cause"),
    [
        pytest.param(
            {"containerStatuses": [{"state": {"waiting": {"reason": "ErrImagePull", "message": "no such image"}}}]},
            "pod a is not running: ErrImagePull: no such image",
            id="image",
        ),
        pytest.param(
            {"conditions": [{"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}]},
            "pod a is not running: Unschedulable",
            id="no node",
        ),
        pytest.param({}, "pod a did not answer: Kubernetes: error forwarding port", id="ready but closed"),
    ],
)
def test_failed_pod_is_reported_at_once_with_its_cause(cluster, controllers, clock, status, cause):
    cluster.add_controller("a", CLOSED, status=status)
    started = clock.monotonic()
    with pytest.raises(TrimtabError, match=cause):
        controllers.ask("/v1/status")
    assert clock.monotonic() == started


def test_one_pod_is_asked_if_any_can_answer(add_controller, controllers):
    add_controller("old", OLD_RELEASE)
    add_controller("new", Answer())
    spare = add_controller("spare", Answer())
    assert controllers.ask("/v1/queues", one_is_enough=True).documents == [{}]
    assert spare.requests == []


def explanation(name, at, *, is_standby, applied=False):
    record = {"pod": name, "at": at, "applied": applied}
    return Answer(body={"explanation": {"record": record}, "is_standby": is_standby})


@pytest.mark.parametrize(
    ("other", "chosen"),
    [
        pytest.param(explanation("other", 20, is_standby=True), "leader", id="a standby's later plan"),
        pytest.param(explanation("other", 20, is_standby=True, applied=True), "other", id="a former leader's write"),
        pytest.param(explanation("other", 5, is_standby=False, applied=True), "leader", id="a former shard's write"),
    ],
)
def test_explain_shows_the_latest_decision_that_counted(add_controller, controllers, settings, capsys, other, chosen):
    add_controller("other", other)
    add_controller("leader", explanation("leader", 10, is_standby=False))
    explain(settings, "chat", at=None, as_json=True, controllers=controllers)
    assert json.loads(capsys.readouterr().out)["record"]["pod"] == chosen


def test_explain_says_when_only_a_standby_has_a_record(add_controller, controllers, settings, capsys):
    add_controller("standby", explanation("standby", 10, is_standby=True))
    explain(settings, "chat", at=None, as_json=True, controllers=controllers)
    assert "the standby's plan, which it did not apply" in capsys.readouterr().err


def test_rejected_query_is_a_usage_error_only_if_every_pod_rejects_it(add_controller, controllers):
    add_controller("a", Answer(400, {"error": "no such policy"}))
    add_controller("old", OLD_RELEASE)
    with pytest.raises(TrimtabError) as failure:
        controllers.ask("/v1/explain")
    assert not isinstance(failure.value, ConfigError)


def report(pod, policies, leads):
    findings = {"problems": [f"problem of {pod}"], "warnings": [], "gpu_pools": {}}
    return {
        "policies": {key: {"state": (key, pod), "text": key} for key in policies},
        "leads": [*leads],
        "all_policies": ["x", "y"],
        **findings,
    }


@pytest.mark.parametrize(
    ("documents", "errors", "sources", "problems", "warnings"),
    [
        pytest.param([report("a", "xy", "xy"), report("b", "xy", "")], [], "aa", ["problem of a"], [], id="standby"),
        pytest.param([report("b", "xy", "")], ["a is down"], "bb", ["problem of b"], ["a is down"], id="failover"),
        pytest.param(
            [report("b", "y", "y"), report("a", "x", "x")], [], "ab", ["problem of b", "problem of a"], [], id="shards"
        ),
        pytest.param(
            [report("a", "x", "x")],
            ["b is down"],
            "a",
            ["problem of a", "b is down", "no pod of the controller has evaluated y yet"],
            [],
            id="lost shard",
        ),
    ],
)
def test_status_takes_each_policy_from_the_pod_that_leads_it(documents, errors, sources, problems, warnings):
    merged, paragraphs = merge_statuses(Answers(documents, errors))
    assert paragraphs == [key for key, _ in merged["policies"]]
    assert merged["policies"] == list(zip("xy", sources, strict=False))
    assert (merged["problems"], merged["warnings"]) == (problems, warnings)


def test_requests_beyond_the_limit_are_refused_while_the_others_are_answered():
    release = threading.Event()
    routes = CommandRoutes({"/slow": lambda _query: {"released": release.wait()}})
    request = Request("GET", "/slow", "", {})

    async def flood():
        pending = [asyncio.create_task(routes.answer(request)) for _ in range(MAX_PENDING + 1)]
        await asyncio.sleep(0)
        release.set()
        return [response.status for response in (*await asyncio.gather(*pending), await routes.answer(request))]

    assert asyncio.run(flood()) == [200] * MAX_PENDING + [429, 200]
