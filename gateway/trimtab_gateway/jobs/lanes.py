"""The lane of a job: the jobs of one tenant, model and batch keep their order, and pause together. This is pure."""

from __future__ import annotations

import json
import re
from contextlib import suppress
from functools import lru_cache
from typing import NamedTuple
from urllib.parse import quote, unquote

from trimtab_gateway.jobs.formats import StoredRequest
from trimtab_gateway.request.document import ModelScanner
from trimtab_gateway.request.headers import MAX_TENANT_CHARACTERS, TENANT_HEADER

SEARCHED_BYTES = 1 << 18
"""A larger body is searched for its model only this far from each end, since the rest is nearly always data."""
_MODEL_IN_PATH = re.compile(r"[^?]*/models/([^/:?]{1,256})[/:]")


class Lane(NamedTuple):
    """Each part is empty if the job has none."""

    tenant: str = ""
    model: str = ""
    batch: str = ""

    @property
    def name(self) -> str:
        """Its name in the queue."""
        return _format_lane(self)


@lru_cache(maxsize=1024)
def _format_lane(lane: Lane) -> str:
    """Join the parts, which may contain any character."""
    return "/".join(quote(part, safe="", errors="replace") for part in lane)


@lru_cache(maxsize=1024)
def parse_lane(name: str) -> Lane:
    """Return the lane with this name."""
    return Lane(*map(unquote, name.split("/", 2)))


def lane_of(request: StoredRequest, batch: str = "") -> str:
    """Return the name of a job's lane. The request must have its body."""
    tenant = request.headers.get(TENANT_HEADER, "").strip()[:MAX_TENANT_CHARACTERS].lower()
    return Lane(tenant, _find_model(request), batch).name


def _find_model(request: StoredRequest) -> str:
    """Return the model that a request names in its path, its JSON or its form; empty if it names none."""
    if in_path := _MODEL_IN_PATH.match(request.target):
        return unquote(in_path[1])
    body = request.body
    if len(body) <= 2 * SEARCHED_BYTES:
        with suppress(ValueError, RecursionError, AttributeError):
            model = json.loads(body).get("model")
            return model[:1000] if isinstance(model, str) else ""
    scanner = ModelScanner()
    scanner.scan(body[:SEARCHED_BYTES])
    scanner.scan(body[SEARCHED_BYTES:][-SEARCHED_BYTES:])
    return next(iter(scanner.candidates), "")
