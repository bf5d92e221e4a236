"""The picker's part in following a job's task, which `jobs.completion` polls. This module does no I/O."""

from http import HTTPStatus

from trimtab_gateway.follow_ups.holders import HOLDER_GONE
from trimtab_gateway.pool.server import Engine
from trimtab_gateway.profiles.routes import JOB_POLL_ROUTE
from trimtab_gateway.request.answer import Answer, Answered
from trimtab_gateway.request.headers import JOB_HEADER, Classification, Holder, Request
from trimtab_gateway.request.job_check import END_STEP, POLL_STEP, JobCheck
from trimtab_gateway.services.service import Service


def describe_check(service: Service, request: Request, engine: Engine) -> str:
    """Return the value of `CHECK_HEADER` for a job's response."""
    # The request's own classification is outdated if its server was recognised while it waited or ran.
    rules = engine.pool.routes.table.find(request.method, request.path).route.outcome
    return JobCheck(rules, engine.pool.policy, engine.name, service.timeout_seconds or 0.0).pack()


def apply_task_step(service: Service, request: Request, now: float) -> None:
    """Bind a GET to a job's engine. Raise `Answered` if that is gone, or the request reports a task's end."""
    step, key, name = request.headers[JOB_HEADER].split(" ", 2)
    engine = service.pool.members.engine(name) or next(iter(service.pool.members.draining_engines(name)), None)
    if engine is None:
        raise Answered(HOLDER_GONE)
    if step == END_STEP:
        engine.state.tasks.record_job_end(key, now)
        service.hold_queue.on_change(True)
        raise Answered(Answer(HTTPStatus.OK, {}))
    if step == POLL_STEP:
        engine.state.tasks.record_job_poll(key, now)
    request.holder = Holder(name, is_required=True)
    request.classification = Classification(JOB_POLL_ROUTE, {}, None, is_inference=False, is_prediction=False)
