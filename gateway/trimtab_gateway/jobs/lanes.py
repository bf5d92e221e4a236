"""The lane of a job: the jobs of one tenant, model, batch and route pause together. This module is pure.

A single job is stored in a lane without a route, and moves to its route's lane only while that is paused.
"""

import re
from functools import lru_cache
from typing import NamedTuple
from urllib.parse import quote, unquote
from zlib import crc32

from trimtab_common.jobs.records import UnknownFormat
from trimtab_gateway.jobs.formats import StoredRequest
from trimtab_gateway.profiles.routes import MAX_CACHED_CHARACTERS, Route, find_model_fields
from trimtab_gateway.request.checkpoint import CheckpointScanner
from trimtab_gateway.request.document import parse_or_scan
from trimtab_gateway.request.headers import MAX_TENANT_CHARACTERS, TENANT_HEADER

SEARCHED_BYTES = 1 << 18
"""A larger body is searched for its model only this far from each end, since the rest is nearly always data."""
ROUTE_GROUPS = 127
"""The hash buckets for paths. More make it rarer that two routes share a lane, but allow more lanes."""
_ID_SEGMENT = re.compile(r"(?<=/)(?!v\d+(?:/|$))[^/\d]*\d[^/]*")
_MODEL_IN_PATH = re.compile(r"[^?]*/models/([^/:?]{1,256})[/:]")


class Lane(NamedTuple):
    """Each part is empty if the job has none.

    Attributes:
        route: the group of its path.
        priority: "low" for a job that waits for batches.
    """

    tenant: str = ""
    model: str = ""
    batch: str = ""
    route: str = ""
    priority: str = ""

    @property
    def family(self) -> Lane:
        """What it shares with the lanes whose jobs keep one order with its own, and reveal the same outages."""
        return Lane(self.tenant, self.model, self.batch)

    @property
    def shared(self) -> Lane:
        """The lane in which its jobs wait beside those of other routes."""
        return self._replace(route="")

    @property
    def name(self) -> str:
        """Its name in the queue."""
        return _format_lane(self)


@lru_cache(maxsize=1024)
def _format_lane(lane: Lane) -> str:
    """Join the parts, which may contain any character, as `TENANT|ROUTE|PRIORITY/MODEL/BATCH`."""
    tenant, model, batch, route, priority = (quote(part, safe="", errors="replace") for part in lane)
    return f"{tenant}|{route}|{priority}".rstrip("|") + f"/{model}/{batch}"


@lru_cache(maxsize=1024)
def parse_lane(name: str) -> Lane:
    """Return the lane with this name."""
    owner, model, batch, *_ = [*name.split("/", 2), "", ""]
    tenant, route, priority, *_ = [*owner.split("|"), "", ""]
    return Lane(*map(unquote, (tenant, model, batch, route, priority)))


def lane_of(
    request: StoredRequest, batch: str = "", model_field_routes: tuple[Route, ...] = (), priority: int = 0
) -> str:
    """Return the name of a job's lane. The request must have its body."""
    tenant = request.headers.get(TENANT_HEADER, "").strip()[:MAX_TENANT_CHARACTERS].lower()
    model = _find_model(request, model_field_routes)
    route = _group_route(request.target) if batch else ""
    return Lane(tenant, model, batch, route, "low" if priority < 0 else "").name


def route_lane_of(stored_in: Lane, payload: bytes) -> Lane:
    """Return the lane of a job's route, given at least the first line of its payload."""
    try:
        return stored_in._replace(route=stored_in.route or _group_route(StoredRequest.unpack(payload).target))
    except UnknownFormat:  # the job's attempt reports that
        return stored_in


def _group_route(target: str) -> str:
    """Return the group of a path, whatever ids it has."""
    route = _ID_SEGMENT.sub("*", target.partition("?")[0])
    return str(crc32(route.encode(errors="replace")) % ROUTE_GROUPS)


def _find_model(request: StoredRequest, model_field_routes: tuple[Route, ...]) -> str:
    """Return the model that a request names in its path, its JSON or its form; empty if it names none."""
    if in_path := _MODEL_IN_PATH.match(request.target):
        return unquote(in_path[1])
    path = request.target.partition("?")[0]
    scanner = CheckpointScanner(find_model_fields(model_field_routes, path[:MAX_CACHED_CHARACTERS]), request.headers)
    body = request.body
    if len(body) <= 2 * SEARCHED_BYTES:
        return scanner.find(parse_or_scan(body, scanner))
    scanner.scan(body[:SEARCHED_BYTES])
    scanner.scan(body[SEARCHED_BYTES:][-SEARCHED_BYTES:])
    return scanner.find(None)
