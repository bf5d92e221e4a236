"""With only a kubeconfig, `status`, `explain`, `queue` and `plan` get from the controller what Redis would tell."""

import json
from contextlib import closing
from dataclasses import replace

import pytest
from support.forwarding_api import serve_forwarding_api
from test_read_only_commands import everything_stored
from test_unchanged_workers import LIST, SCALING, add_tasks

from lab.no_skew import NO_SKEW
from lab.ports import free_port
from trimtab import RequestQueue
from trimtab._clock import SYSTEM_CLOCK
from trimtab_common.errors import TrimtabError
from trimtab_common.kubernetes.client import KubeApi
from trimtab_common.settings import Settings
from trimtab_controller.app import build
from trimtab_controller.cli import EXIT_INTERRUPTED, main
from trimtab_controller.commands.cluster.controllers import EXPLAIN_PATH, STATE_PATH, STATUS_PATH, Answers, Controllers
from trimtab_controller.commands.cluster.redis_choice import controllers_unless_redis, fetch_state_unless_redis
from trimtab_controller.commands.controller_status import controller_status
from trimtab_controller.commands.plan import plan
from trimtab_controller.commands.routes import build_routes
from trimtab_controller.commands.status import status
from trimtab_controller.report.command_routes import NotEvaluatedYet


@pytest.fixture
def cluster(tmp_path):
    with serve_forwarding_api(tmp_path) as api:
        yield api


@pytest.fixture
def running(world, cluster, tmp_path):
    """A controller in the cluster, which has had two ticks."""
    controller = world.start_controller(journal=str(tmp_path / "journal"))
    world.run_ticks(1)
    cluster.add_controller("trimtab-0", controller.url())
    return controller


@pytest.fixture
def controllers(cluster, running):  # noqa: ARG001 - it must run
    with closing(KubeApi.connect(Settings(kubeconfig=cluster.kubeconfig, kubernetes_timeout_seconds=60.0))) as kube:
        yield Controllers(kube, "trimtab", "")


@pytest.fixture
def run(cluster, running, capsys):  # noqa: ARG001 - it must run
    """Return a function that runs a command with only the kubeconfig, and returns its exit code and output."""

    def run_command(*arguments):
        code = main([*arguments, "-n", "trimtab", *cluster.flags])
        printed = capsys.readouterr()
        return code, printed.out + (printed.err if code else "")

    return run_command


def plan_as_json(world, capsys, **options):
    code = plan(world.settings(), as_json=True, clock=world.clock, skew=NO_SKEW, **options)
    return code, json.loads(capsys.readouterr().out)


def test_commands_show_what_redis_and_the_journal_hold_and_write_nothing(world, run, capsys):
    before = everything_stored(world)
    status(world.settings(), as_json=True, watch_seconds=None, clock=world.clock, skew=NO_SKEW)
    direct = json.loads(capsys.readouterr().out)
    code, output = run("status", "-o", "json")
    asked = json.loads(output)
    assert [policy.pop("observed_seconds_ago") for policy in asked["policies"]] == [7.5, 7.5]
    assert (code, asked) == (0, direct)

    assert "(enforce), as observed 8 s ago" in run("status")[1]
    assert json.loads(run("explain", "chat", "-o", "json")[1])["record"]["policy"] == world.chat
    assert "after the requested time" in run("explain", "chat", "--at=2020-01-01T00:00:00Z")[1]
    code, output = run("explain", "chap")
    assert (code, f"no such policy; known are {world.chat}" in output) == (2, True)
    assert [queue["queue"] for queue in json.loads(run("queue", "plain", "-o", "json")[1])["queues"]] == ["plain"]
    assert everything_stored(world) == before


def test_controller_before_its_first_tick_says_that_it_is_starting(world):
    with build(world.settings(), dry_run=True, clock=world.clock, skew=NO_SKEW) as app:
        for path in (STATUS_PATH, EXPLAIN_PATH, STATE_PATH):
            with pytest.raises(NotEvaluatedYet):
                build_routes(app).handlers[path]({})


def test_status_after_the_first_tick_shows_what_that_tick_has_written(world):
    code, text = world.start_controller().get("/v1/status")
    assert json.loads(text)["leads"] == [world.chat, world.plain]
    chat = json.loads(text)["policies"][world.chat]["state"]
    assert (code, chat["limit"]) == (200, world.limit(world.chat))
    assert (chat["hpa"]["min_replicas"], chat["hpa"]["max_replicas"]) == world.hpa_bounds()


def test_status_reports_a_problem_until_a_tick_no_longer_has_it(world, controllers, capsys):
    for change, code in ((world.to_prometheus.refuse, 1), (world.to_prometheus.heal, 0)):
        change()
        world.run_ticks(1)
        assert controller_status(controllers, as_json=False, watch_seconds=None) == code
        assert capsys.readouterr().err.count("trimtab: Prometheus: ") == code


@pytest.mark.parametrize("command", ["status", "queue"])
def test_watch_reports_a_lost_controller_and_goes_on_when_it_returns(world, cluster, run, monkeypatch, command):
    pods = cluster.objects["pods"]
    (pod,) = pods

    def interrupt():
        raise KeyboardInterrupt

    between_refreshes = iter([pods.clear, lambda: pods.append(pod), interrupt])
    monkeypatch.setattr(type(SYSTEM_CLOCK), "sleep", lambda *_: next(between_refreshes)())
    code, output = run(command, "--watch")
    assert (code, output.count(f"{world.plain} ")) == (EXIT_INTERRUPTED, 2)
    assert "the controller has no pod in namespace trimtab; trying again" in output


def test_no_route_gives_a_payload_or_the_id_of_a_job(world, running, run, monkeypatch):
    monkeypatch.setattr(world.clock, "sleep", lambda _seconds: None)
    with RequestQueue(world.plain, f"redis://{world.to_redis.address}/0", name="plain", _clock=world.clock) as queue:
        job_id = queue.enqueue(b"confidential")
        assert queue.take()
        (shown,) = json.loads(run("queue", "plain", "-o", "json")[1])["queues"]
        assert [job["attempt"] for job in shown["running_jobs"]] == [1]
        for path in ("/v1/status", "/v1/queues", "/v1/state", "/v1/explain?policy=plain"):
            code, text = running.get(path)
            assert (code, "confidential" in text, str(job_id) in text) == (200, False, False), path


@pytest.mark.parametrize("action", ["--pause", "--list", "--dead-letters", "--files"])
def test_listing_or_changing_jobs_needs_redis(cluster, action, capsys):
    assert main(["queue", action, "-n", "trimtab", *cluster.flags]) == 1
    assert "this needs Redis: give --redis-url" in capsys.readouterr().err
    assert cluster.paths == []


def test_plan_from_the_controllers_state_equals_the_one_from_redis(world, controllers, capsys):
    world.raise_max_replicas()
    direct = plan_as_json(world, capsys)
    state = controllers.ask(STATE_PATH)
    world.to_redis.refuse()
    assert plan_as_json(world, capsys, state=state) == direct
    assert direct[1]["plans"][0]["changes"]


@pytest.mark.slow
def test_plan_gets_a_backlog_from_the_controller_unless_the_policy_names_another(world, controllers, capsys):
    world.write_policy("chat", LIST | {"scaling": SCALING})
    add_tasks(world, 3)
    state = controllers.ask(STATE_PATH)
    world.to_redis.refuse()
    code, relayed = plan_as_json(world, capsys, state=state)
    assert (code, relayed["backlogs"][world.chat]["waiting"]) == (0, 60)

    world.write_policy("chat", LIST | {"backlog": {"list": "other"}, "scaling": SCALING})
    code, edited = plan_as_json(world, capsys, state=state)
    assert (code, edited["warnings"][0].startswith(f"no controller's state for {world.chat},")) == (1, True)


def test_plan_without_any_state_says_so_and_succeeds(world, capsys):
    world.to_redis.refuse()
    code, document = plan_as_json(world, capsys, state=Answers([], []))
    assert (code, document["problems"]) == (0, [])
    assert "published and learned nothing yet" in document["warnings"][0]


@pytest.mark.usefixtures("running")
def test_redis_is_read_if_it_is_stated_or_has_trimtabs_data(world, cluster):
    laptop = replace(world.settings(), kubeconfig=cluster.kubeconfig, kubernetes_timeout_seconds=60.0)

    def asks_controller(**flags):
        with controllers_unless_redis(laptop, flags, "policies") as controllers:
            return controllers is not None

    assert not asks_controller()
    assert asks_controller(namespace="trimtab")
    world.redis.flushall()
    world.redis.set("session:1", "an unrelated program's")
    assert asks_controller()
    assert not asks_controller(redis_password_file="stated")
    assert not asks_controller(policies="stated")


def test_plan_falls_back_on_a_local_redis_and_otherwise_on_no_state(world, cluster):
    cluster.add_controller("closed", f"http://127.0.0.1:{free_port()}")
    laptop = replace(world.settings(), kubeconfig=cluster.kubeconfig, kubernetes_timeout_seconds=60.0)
    assert fetch_state_unless_redis(laptop, {}) is None
    laptop = replace(laptop, redis_url=f"redis://127.0.0.1:{free_port()}")
    state = fetch_state_unless_redis(laptop, {})
    assert (state.documents, "pod closed did not answer" in state.errors[0]) == ([], True)
    with pytest.raises(TrimtabError, match="did not answer"):
        fetch_state_unless_redis(laptop, {"namespace": "trimtab"})
