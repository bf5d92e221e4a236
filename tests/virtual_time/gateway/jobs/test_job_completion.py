"""A job succeeds only once its server has done the work."""

import json
from contextlib import closing

import pytest
from pydantic import ValidationError

from lab.clock import VirtualEventLoop
from trimtab_gateway.jobs.completion import await_completion
from trimtab_gateway.jobs.formats import StoredResponse
from trimtab_gateway.jobs.gateway import Reply
from trimtab_gateway.jobs.running.retries import Kind, classify
from trimtab_gateway.jobs.services import Capacity, Presence
from trimtab_gateway.profiles.catalog import shipped_profiles
from trimtab_gateway.profiles.outcome import OutcomeRules, WorkState
from trimtab_gateway.profiles.schema import RouteGroup
from trimtab_gateway.request.job_check import JobCheck

COG = "cog", "/predictions"
COMFYUI = "comfyui", "/api/prompt"
VIDEOS = "openai", "/v1/videos"
RENDERED = {"a": {"status": {"status_str": "success"}}}
RAISED = {"a": {"status": {"status_str": "error", "messages": [[], ["execution_error", {"exception_message": "OOM"}]]}}}


@pytest.fixture
def complete(clock):
    """Return a function that gives a job's failure and duration. `answer(path, seconds)` is a document or a status."""

    def run(route, response, answer=None, timeout_seconds=0):
        started_at = clock.monotonic()

        async def get(path, step):
            run.last_step = step.split()[0]
            page = answer(path, clock.monotonic() - started_at)
            if page is TimeoutError:
                raise TimeoutError
            if page is None:
                return None
            return StoredResponse(page if isinstance(page, int) else 200, {}, json.dumps(page).encode())

        rules = shipped_profiles()[route[0]].own_routes.find("POST", route[1]).route.outcome
        check = JobCheck.unpack(JobCheck(rules, "a/b", "gpu1", timeout_seconds).pack())
        with closing(VirtualEventLoop(clock)) as loop:
            failure = loop.run_until_complete(await_completion(check, json.dumps(response).encode(), get))
        return failure, clock.monotonic() - started_at

    return run


def kind_of(failure, **options):
    response = StoredResponse(200, {}, b"", failure.message if failure else "")
    reply = Reply(response, is_from_server=True, was_reset=False, failure=failure)
    return classify(reply, Capacity(1, 1, 1), Presence.LISTED, **options).kind


@pytest.mark.parametrize(
    ("response", "kind"),
    [
        ({"status": "succeeded", "output": {"status": "failed"}}, Kind.SUCCESS),
        ({"status": "failed"}, Kind.ERROR),
        ({"status": "canceled"}, Kind.FINAL),
        (["failed"], Kind.SUCCESS),
    ],
)
def test_a_prediction_is_judged_by_its_own_status(complete, response, kind):
    assert kind_of(complete(COG, response)[0]) is kind


@pytest.mark.parametrize(("history", "kind"), [(RENDERED, Kind.SUCCESS), (RAISED, Kind.ERROR), ({}, Kind.NO_ANSWER)])
def test_a_prompt_runs_while_it_is_in_the_queue_and_ends_as_its_history_says(complete, history, kind):
    def answer(path, seconds):
        if seconds < 100:
            return {"/queue": {"queue_running": [[0, "a"]]}, "/history/a": {}}[path]
        return {"/queue": {"queue_running": [[0, "a-b"]]}, "/history/a": history}[path]

    failure, seconds = complete(COMFYUI, {"prompt_id": "a"}, answer)
    assert (kind_of(failure), complete.last_step) == (kind, "end")
    assert 100 <= seconds <= 106


def test_the_servers_words_reach_the_job_but_not_the_log(complete):
    failure, _ = complete(COMFYUI, {"prompt_id": "a"}, lambda path, _: {} if path == "/queue" else RAISED)
    assert (failure.reason, failure.message) == ("the work failed on the server", "the work failed on the server: OOM")


@pytest.mark.parametrize(("page", "grace_seconds"), [(404, 2), (500, 45), ({}, 45), (None, 45), (TimeoutError, 60)])
def test_a_task_is_lost_only_if_its_polls_keep_failing(complete, page, grace_seconds):
    def flicker(_, seconds):
        if seconds > 4 * grace_seconds:
            return {"status": "completed"}
        return page if seconds % grace_seconds < 0.7 * grace_seconds else {"status": "in_progress"}

    assert complete(VIDEOS, {"id": "a"}, flicker, timeout_seconds=60)[0] is None
    failure, seconds = complete(VIDEOS, {"id": "a"}, lambda *_: page, timeout_seconds=60)
    assert seconds == pytest.approx(grace_seconds, rel=0.15)
    assert (kind_of(failure), kind_of(failure, has_final_errors=True)) == (Kind.NO_ANSWER, Kind.FINAL)


def test_a_video_that_comes_with_the_response_is_not_polled(complete):
    assert complete(VIDEOS, {"data": [{"b64_json": ""}]}) == (None, 0)


def test_an_id_cannot_change_the_route_of_its_status_page():
    assert OutcomeRules("status", path="/tasks/{id}").status_path("a/b?\\1") == "/tasks/a%2Fb%3F%5C1"


@pytest.mark.parametrize(
    ("failed", "value", "has_failed"), [((), "OOM", True), ((), "", False), (["false"], False, True)]
)
def test_a_failure_may_be_any_error_text_or_a_boolean(failed, value, has_failed):
    state = OutcomeRules("result.mark", failed=failed).read_state({"result": {"mark": value}})
    assert (state is WorkState.FAILED) is has_failed


@pytest.mark.parametrize(
    ("route", "outcome", "message"),
    [
        ({"class": "cheap"}, {}, "only to the class inference"),
        ({"startsTask": False}, {}, "add startsTask"),
        ({}, {"path": "/tasks/{other}"}, "placeholder that issues lists"),
        ({}, {"path": None}, "add the path"),
        ({}, {"failed": []}, "both succeeded and failed"),
    ],
)
def test_an_outcome_that_could_not_work_is_refused(route, outcome, message):
    outcome = {"path": "/tasks/{id}", "field": "state", "succeeded": "done", "failed": "error"} | outcome
    valid = {"class": "inference", "match": "POST /tasks", "issues": "id", "startsTask": True}
    with pytest.raises(ValidationError, match=message):
        RouteGroup.model_validate(valid | route | {"outcome": outcome})
