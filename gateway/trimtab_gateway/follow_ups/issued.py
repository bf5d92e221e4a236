"""Records the names that a response issues, before its client can use them."""

import zlib
from collections.abc import Collection, Iterable, Mapping
from http import HTTPStatus

from trimtab.integrations.streams import is_event_stream
from trimtab_gateway.admission.holding import is_task_job
from trimtab_gateway.engines.readers.parsing import read_object
from trimtab_gateway.follow_ups.bindings import Binding
from trimtab_gateway.follow_ups.follow_up import FollowUp
from trimtab_gateway.follow_ups.names import file_keys, id_keys
from trimtab_gateway.request.document import MAX_EXCERPT_BYTES
from trimtab_gateway.request.headers import as_integer
from trimtab_gateway.request.ids import ids_in_json, ids_in_url, ids_outside_lists
from trimtab_gateway.scheduling.assignment import Assignment

SUBMISSION_SECONDS = 0.5
"""A response with an id that comes sooner has only accepted the work. A later one has probably done it."""
OVERLAP_BYTES = 512
"""The end of a stream's chunk that is searched again with the next, for a name that is split between them."""
_GZIP_OR_ZLIB = 32 + zlib.MAX_WBITS


class IssuedNames:
    """The names in one successful response.

    Attributes:
        awaits_body: whether `scan` should get the further chunks of the body.
        is_body_small: whether the body is known to be small enough to get in one piece.
    """

    def __init__(self, follow_up: FollowUp, assignment: Assignment, headers: Mapping[str, str], has_body: bool) -> None:
        self._follow_up = follow_up
        self._assignment = assignment
        self._engine = assignment.engine
        self._route = route = follow_up.classification.route
        self._history = history = follow_up.classification.history if follow_up.is_searched else None
        self._headers = headers
        self._body = b""
        self._is_stream = is_event_stream(headers.get("content-type"))
        is_inference = follow_up.classification.is_inference
        self._is_task = is_inference and (route.starts_task or assignment.status == HTTPStatus.ACCEPTED)
        seconds = follow_up.clock.monotonic() - assignment.ticket.started
        self._may_be_task = history is not None and is_inference and seconds < SUBMISSION_SECONDS
        self._is_counted = False
        request = follow_up.request
        is_upload = request.headers.get("content-type", "").startswith("multipart/")
        # A list that follows an upload, a task or a run of the model holds their results, which only one server has.
        has_results = is_upload or request.holder is not None or seconds >= SUBMISSION_SECONDS
        self._may_be_search = assignment.status == HTTPStatus.OK and not has_results
        is_json = headers.get("content-type", "").lower().partition(";")[0].strip().endswith(("/json", "+json"))
        is_small_json = is_json and as_integer(headers.get("content-length", "")) <= MAX_EXCERPT_BYTES
        self.is_body_small = is_small_json and "content-length" in headers
        may_have_ids = is_small_json and (history is not None or bool(route.issues))
        self.awaits_body = has_body and (may_have_ids or (route.issues_files and (is_small_json or self._is_stream)))

    @staticmethod
    def are_possible(follow_up: FollowUp) -> bool:
        """Return whether a request's response may issue names or start a task."""
        route = follow_up.classification.route
        return follow_up.is_searched or bool(route.issues) or route.issues_files or route.starts_task

    async def record_headers(self) -> None:
        """Record the ids in `Location`."""
        if self._history is not None and self._is_task:
            self._history.has_state = self._history.has_accepted_task = True
        ids = ids_in_url(self._headers.get("location", "")) if self._history is not None else []
        if ids or not self.awaits_body:
            await self._follow_up.bindings.add(self._bind_ids(ids))

    async def scan(self, chunk: bytes, *, is_last: bool) -> None:
        """Record the names that a chunk of the body completes."""
        self._body += chunk
        if self._is_stream:
            issued = self._bind_files(self._body.decode(errors="replace"))
            self._body = self._body[-OVERLAP_BYTES:]
        elif is_last or len(self._body) > MAX_EXCERPT_BYTES:
            self.awaits_body = False
            body = self._decode_body()
            text = body.decode(errors="replace")
            ids = ids_in_json(text) if self._history is not None else self._read_named_ids(body)
            may_list_ids = ids and self._may_be_search and "[" in text
            listed = set(ids).difference(ids_outside_lists(text)) if may_list_ids else ()
            issued = self._bind_ids(ids, listed) | self._bind_files(text)
        else:
            return
        await self._follow_up.bindings.add(issued)

    def record_streamed_id(self, response_id: str) -> None:
        """Record the id of a stored response, which the proxy has found by itself."""
        self._follow_up.bindings.add_soon(self._bind_ids([response_id]))

    def _decode_body(self) -> bytes:
        """Return the beginning of the body, decompressed; empty if its encoding is unknown."""
        if self._headers.get("content-encoding", "identity").lower() == "identity":
            return self._body[:MAX_EXCERPT_BYTES]
        try:
            return zlib.decompressobj(_GZIP_OR_ZLIB).decompress(self._body, MAX_EXCERPT_BYTES)
        except zlib.error:
            return b""

    def _read_named_ids(self, body: bytes) -> list[str]:
        document = read_object(body) if self._route.issues else {}
        return [str(document[name]) for name in self._route.issues if type(document.get(name)) in (str, int)]

    def _bind_ids(self, ids: Iterable[str], listed: Iterable[str] = ()) -> dict[str, Binding]:
        """Return the bindings of the new ids, and count the task that they name. Listed ids bind no work."""
        follow_up = self._follow_up
        request = follow_up.request
        holders = (self._engine.name,)
        keys = id_keys(ids)
        is_task = self._is_task or self._may_be_task
        if self._history is None:
            issued = dict.fromkeys(keys, Binding(holders, request.owner, is_task=is_task))
            self._count_task(keys, is_certain=self._is_task)
            return issued
        self._history.record_search(has_ids=bool(keys))
        # A GET that follows up on nothing lists what all servers have, such as voices.
        may_create = not request.is_read or (request.holder is not None and not follow_up.classification.is_inference)
        created = [key for key in keys if may_create and key not in follow_up.names.ids]
        self._count_task(created, is_certain=self._is_task or (is_task and bool(created) and self._history.has_state))
        known = follow_up.known if request.holder is not None else ()
        route = self._history.name
        for_work = set(created).difference(id_keys(listed))
        return {key: Binding(holders, "", route, key in for_work, is_task) for key in keys if key not in known}

    def _count_task(self, keys: Collection[str], *, is_certain: bool) -> None:
        results = self._engine.server.results
        now = self._follow_up.clock.monotonic()
        if keys and (is_certain or self._may_be_task or self._route.issues):
            results.record_ids(keys, now)
        assignment = self._assignment
        if self._is_counted:
            return
        is_confirmed = self._is_task or (is_certain and self._history is not None and self._history.is_polled)
        if self._history is not None:
            self._history.starts_task = is_confirmed
        if is_certain:
            self._is_counted = True
            sessions = self._follow_up.names.sessions
            results.record_submission((*keys, *sessions) if keys else (), now)
            tasks = self._engine.state.tasks
            task = tasks.record_submission(keys, now, sent_at=assignment.ticket.started, sessions=sessions)
            task.has_job = bool(keys) and is_task_job(self._engine.pool, self._follow_up.request)
            assignment.task = task if is_confirmed else None

    def _bind_files(self, text: str) -> dict[str, Binding]:
        follow_up = self._follow_up
        keys = file_keys(text, follow_up.rules, follow_up.names.file_scope) if self._route.issues_files else ()
        return dict.fromkeys(keys, Binding((self._engine.endpoint,)))
