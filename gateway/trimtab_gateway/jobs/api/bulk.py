"""The HTTP interface for many jobs at once: list, retry, cancel and erase them, and pause their queues."""

import logging
from collections.abc import Container, Mapping
from dataclasses import asdict
from functools import partial
from http import HTTPStatus
from urllib.parse import urlencode

from aiohttp import web

from trimtab.contract import JOBS_QUEUE
from trimtab_common.jobs.operations import (
    DEFAULT_PAGE_JOBS,
    MAX_PAGE_JOBS,
    Action,
    JobFilter,
    JobOperations,
    parse_states,
)
from trimtab_common.jobs.summary import ENDED_STATES
from trimtab_common.queue_summary import QueueMeter
from trimtab_gateway.envoy_config.job_routes import JOBS_PATH
from trimtab_gateway.jobs.api.caller import Caller, authorize_listing
from trimtab_gateway.jobs.errors import ApiError, invalid
from trimtab_gateway.jobs.gateway import Gateway
from trimtab_gateway.jobs.options import JobOptions
from trimtab_gateway.jobs.storage.store import Storage
from trimtab_gateway.jobs.webhooks.delivery import Webhooks

FILTERS = ("status", "service", "tenant", "batch")
MAX_VALUE_CHARACTERS = 1000

log = logging.getLogger("gateway")


def open_operations(
    options: JobOptions,
    storage: Storage,
    gateway: Gateway,
    webhooks: Webhooks,
    caller: Caller,
    *,
    skipped: Container[str] = (),
) -> JobOperations:
    """Return a caller's view of this gateway's queues, apart from the skipped ones."""
    indexes = {policy: storage.index(policy) for policy in gateway.queues if policy not in skipped}
    return JobOperations(indexes, indexes if options.is_standalone else (), caller.owners, webhooks.announce_pending)


def result_url(job_id: str, owner: str, caller: Caller) -> str:
    """Return the path of a job's result. It names another owner, because several may have a job with that id."""
    query = "" if owner == caller.tenant else f"?{urlencode({'tenant': owner})}"
    return f"{JOBS_PATH}/{job_id}/result{query}"


class OperatorApi:
    """The handlers."""

    def __init__(self, options: JobOptions, storage: Storage, gateway: Gateway, webhooks: Webhooks) -> None:
        self._options = options
        self._storage = storage
        self._open = partial(open_operations, options, storage, gateway, webhooks)
        self._meter = QueueMeter()

    def routes(self) -> list[web.RouteDef]:
        """Return the routes, which must precede those of a single job. `DELETE` of an empty id matches none."""
        return [
            web.get(JOBS_PATH, self._list),
            web.get(f"{JOBS_PATH}/", self._list),
            web.delete(JOBS_PATH, self._delete),
            web.post(f"{JOBS_PATH}/retry", partial(self._apply, Action.RETRY)),
            web.post(f"{JOBS_PATH}/cancel", partial(self._apply, Action.CANCEL)),
            web.get(f"{JOBS_PATH}/queues", self._list_queues),
            web.post(f"{JOBS_PATH}/pause", self._pause),
            web.post(f"{JOBS_PATH}/resume", self._resume),
        ]

    async def _list(self, request: web.Request) -> web.Response:
        """Return a page of the caller's jobs."""
        query = _read_query(request, *FILTERS, "limit", "after")
        limit = query.get("limit", str(DEFAULT_PAGE_JOBS))
        if not (limit.isdecimal() and 1 <= int(limit) <= MAX_PAGE_JOBS):
            raise invalid(f"Invalid limit; expected 1 to {MAX_PAGE_JOBS}.")
        caller = authorize_listing(request, self._options)
        operations = self._open(caller)
        rows, cursor = await operations.read_page(self._parse_filter(query), int(limit), query.get("after"))
        jobs = [operations.describe(*row) for row in rows]
        for job in jobs:
            job["result_url"] = None if job["batch"] else result_url(job["id"], job["tenant"] or "", caller)
        return web.json_response({"object": "list", "data": jobs, "has_more": bool(cursor), "next_cursor": cursor})

    async def _delete(self, request: web.Request) -> web.Response:
        """Cancel the selected jobs, or erase them if only ended ones are selected."""
        states = parse_states(request.query.getall("status", ()))
        are_ended = {state in ENDED_STATES for state in states}
        if "status" in request.query and len(are_ended) > 1:
            raise invalid("Give either states to cancel (queued, running) or states to erase, not both.")
        return await self._apply(Action.ERASE if all(are_ended) else Action.CANCEL, request)

    async def _apply(self, action: Action, request: web.Request) -> web.Response:
        """Apply an action to the selected jobs."""
        query = _read_query(request, *FILTERS, "all")
        if query.keys().isdisjoint(FILTERS) and query.get("all", "").lower() not in ("true", "1", "yes"):
            raise invalid(f"Select the jobs by {', '.join(FILTERS)}, or with all=true.")
        caller = authorize_listing(request, self._options)
        counts = await self._open(caller).apply_to_all(action, self._parse_filter(query))
        if counts[action]:
            await self._storage.bodies.sweep()
            log.info("jobs: %s %s %d selected by %r", caller.tenant or "a client", action, counts[action], query)
        return web.json_response(counts)

    async def _list_queues(self, request: web.Request) -> web.Response:
        """Describe the selected queues."""
        return await self._describe_queues(self._select_queues(request))

    async def _pause(self, request: web.Request) -> web.Response:
        """Start no more jobs of the selected queues."""
        policies = self._select_queues(request, "reason")
        reason = request.query.get("reason", "").strip()
        for policy in policies:
            await self._storage.jobs(policy).pause(reason)
            log.warning("jobs of %s are paused by an operator: %s", policy, reason or "no reason given")
        return await self._describe_queues(policies)

    async def _resume(self, request: web.Request) -> web.Response:
        """End the pause of the selected queues."""
        policies = self._select_queues(request)
        for policy in policies:
            await self._storage.jobs(policy).resume()
            log.info("jobs of %s are resumed", policy)
        return await self._describe_queues(policies)

    def _select_queues(self, request: web.Request, *more_parameters: str) -> list[str]:
        """Return the policies that a request names. All tenants share a queue, so this needs an operator."""
        caller = authorize_listing(request, self._options)
        if not caller.is_operator:
            message = "This route needs the grant `admin` in the key file, which this API key lacks."
            raise ApiError(HTTPStatus.FORBIDDEN, "permission_denied", message)
        selection = self._parse_filter(_read_query(request, "service", *more_parameters))
        return self._open(caller).select_policies(selection.service)

    async def _describe_queues(self, policies: list[str]) -> web.Response:
        """Answer with the figures of `trimtab queue`."""
        queues = []
        for policy in policies:
            index = self._storage.index(policy)
            summary = self._meter.summarize(policy, JOBS_QUEUE, await index.queue.inspect(), await index.count_ended())
            queues.append(asdict(summary))
        return web.json_response({"queues": queues})

    def _parse_filter(self, query: Mapping[str, str]) -> JobFilter:
        """Return the filter in a query. The name `serve/jobs` stands for all services."""
        service = query.get("service")
        if service == self._options.home:
            service = None
        states = parse_states([query["status"]] if "status" in query else [])
        return JobFilter(states, service, query.get("tenant"), query.get("batch"))


def _read_query(request: web.Request, *names: str) -> dict[str, str]:
    """Return the parameters. Raise `ApiError` for any that would be ignored, and so select more than was meant."""
    if request.body_exists and request.content_length != len("{}"):
        raise invalid(f"This route takes no body. Put its parameters into the query: {', '.join(names)}.")
    query = {}
    for name in request.query:
        values = [value.strip() for value in request.query.getall(name)]
        if name not in names:
            raise invalid(f"Unknown parameter {name[:50]!r}; expected {', '.join(names)}.")
        if len(values) > 1 and name != "status":
            raise invalid(f"The parameter {name} is given more than once.")
        query[name] = text = ",".join(values)
        if not (text or name == "after") or not text.isprintable() or len(text) > MAX_VALUE_CHARACTERS:
            raise invalid(f"Invalid {name}; expected one line of 1 to {MAX_VALUE_CHARACTERS} characters.")
    return query
