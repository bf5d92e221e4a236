"""The stages in which a request finds the server that has its state, and starts a session if it needs one."""

import logging
from collections.abc import Collection, Iterable

from trimtab._clock import Clock
from trimtab.balancer.shared_state import rendezvous_order
from trimtab_gateway.admission.holding import holds_submission
from trimtab_gateway.follow_ups.bindings import Binding, Bindings
from trimtab_gateway.follow_ups.holders import check_owner, holder_of_files, holder_of_ids, is_draining, is_up, relocate
from trimtab_gateway.follow_ups.names import Names, cookie_for, find_cookie, find_names
from trimtab_gateway.pool.server import Engine, Tier
from trimtab_gateway.profiles.profile import StateRules
from trimtab_gateway.profiles.routes import JOB_POLL_ROUTE, UNKNOWN_ROUTE
from trimtab_gateway.request.answer import JOB_NOT_TAKEN, Answered
from trimtab_gateway.request.document import MAX_EXCERPT_BYTES, Excerpt
from trimtab_gateway.request.headers import Holder, Request
from trimtab_gateway.scheduling.scheduler import Scheduler

_NO_NAMES = Names()

log = logging.getLogger("gateway")


class FollowUp:
    """One request's state.

    Args:
        follows_ids: whether random ids bind on the routes that no profile lists.

    Attributes:
        is_searched: whether the request and its response are searched for random ids.
        has_session: whether its client must stay on one server.
        known: the bindings of its names.
    """

    def __init__(
        self, request: Request, scheduler: Scheduler, bindings: Bindings, clock: Clock, *, follows_ids: bool
    ) -> None:
        self._scheduler = scheduler
        self._pool = scheduler.pool
        self.request = request
        self.bindings = bindings
        self.clock = clock
        routes = self._pool.routes
        self.classification = routes.classify(request)
        route = self.classification.route
        self.rules = routes.state
        if route is JOB_POLL_ROUTE:  # it names its engine, and belongs to no client
            self.rules = StateRules()
        elif request.traffic.has_caller or request.client_address:  # earlier releases stored jobs without one
            self.rules = self.rules.with_affinity(self._pool.settings.sticky)
        history = self.classification.history
        self.has_session = self.rules.has_sessions
        is_described = routes.state.has_sessions and (route.is_listed or self.rules.files_collide)
        self._starts_session = route.starts_session and is_described
        self._has_moved = self._binds_on_dispatch = False
        may_search = follows_ids and not route.is_listed
        self.is_searched = may_search and (history is None or history.take_search(clock.monotonic()))
        self._searched_body: Excerpt | None = None
        self.names = _NO_NAMES
        self.known: dict[str, Binding] = {}

    @property
    def needs_body(self) -> bool:
        """Whether the request has a JSON body that may name state."""
        request = self.request
        if self.rules.has_session_names:  # ComfyUI's own examples send JSON as a URL-encoded form
            is_upload = request.headers.get("content-type", "").startswith("multipart/")
            return request.may_name_model and request.is_body_readable and not is_upload
        has_named_ids = self.rules.ids and not self.rules.may_be_shared  # an LLM's body is read for its prompt
        if not (self.is_searched or has_named_ids):
            return False
        is_json = "json" in request.headers.get("content-type", "").lower()
        return is_json and request.may_name_model and 0 < request.content_length <= MAX_EXCERPT_BYTES

    async def find_holder(self, body: Excerpt) -> None:
        """Bind the request to the server that has its state. Raise `Answered` if that is lost, unclear or another's."""
        if body is self._searched_body:
            return
        self._searched_body = body
        request = self.request
        values = self.classification.values
        may_have_named_id = self.rules.ids and (values or body.fields or "?" in request.target)
        if not (self.is_searched or self.has_session or may_have_named_id):
            return
        names = find_names(request, values, body, self.rules, has_random_ids=self.is_searched)
        if names == self.names:
            return
        self.names = names
        self.known = await self.bindings.read(names.all_keys)
        if self._pool.members.draining:
            self.known = {key: relocate(self._pool, key, binding) for key, binding in self.known.items()}
        ids = self._bindings_of(names.ids)
        check_owner(request, ids)
        session = self._server_of_session()
        if self.rules.sticky == "address" or (self.rules.sticky and session):  # stated affinity outranks a guessed id
            ids = [
                each
                for each in ids
                if not each.route or each.holders == (session,) or is_draining(self._pool, each.holders[0])
            ]
        url_ids = self._bindings_of(names.url_ids)
        if request.is_read and any(binding.names_result for binding in url_ids):
            self.classification = self.classification._replace(is_inference=False, is_prediction=False)
            request.classification = self.classification
        request.holder = holder_of_ids(self._pool, request, ids, url_ids, session)
        if request.holder is not None:
            self._record_return(request.holder)
        elif names.files and self._starts_session and (request.is_read or not (session or self.rules.files_collide)):
            request.holder = holder_of_files(self._pool, self._bindings_of(names.files), session)

    async def join_session(self) -> None:
        """Bind the request to its session's server. A new session, or one whose server is lost, gets one now."""
        if not self.has_session:
            return
        request = self.request
        if request.holder is not None:  # a task or a file moves no session
            await self._bind_sessions(request.holder.name, may_move=False)
            return
        server = self._server_of_session()
        # A page announces work, so its session counts as load. Other new clients get their cookie after normal routing.
        may_be_page = self.rules.sticky and request.is_read and self.classification.route is UNKNOWN_ROUTE
        if not (server or self._starts_session or self.names.sessions or may_be_page):
            return
        if self.classification.route.awaits_task:
            self._record_fetch(server, self.names.sessions)
        if not (self._can_keep_session(server) or (is_draining(self._pool, server) and self._may_fetch_result)):
            is_free = not (self._needs_address or self._can_keep_session(self._server_of_cookie()))
            self._binds_on_dispatch = is_free and holds_submission(self._pool, request)
            if self._binds_on_dispatch or (engine := self._choose_server()) is None:
                return
            server = engine.endpoint
        request.holder = Holder(await self._bind_sessions(server, may_move=True), is_session=True)

    async def bind_on_dispatch(self, engine_name: str) -> str:
        """Bind the session of a submission that has waited. Return its engine, or "" if it is bound elsewhere."""
        if not self._binds_on_dispatch:
            return engine_name
        engine = self._pool.members.engine(engine_name) or self._scheduler.choose(self.request, None)
        if engine is None:
            return ""
        server = await self._bind_sessions(engine.endpoint, may_move=True)
        self.request.holder = Holder(server, is_session=True)
        if server != engine.endpoint and not self.request.traffic.has_caller:
            raise Answered(JOB_NOT_TAKEN)  # its slot is on another server than its session
        return engine.name if server == engine.endpoint else ""

    @property
    def awaited_names(self) -> Collection[str]:
        """The ids or sessions of the tasks until whose end the response stays open."""
        if not self.classification.route.awaits_task:
            return ()
        return self.names.ids or self.names.sessions or (f"stream {id(self)}",)

    @property
    def may_name_task(self) -> bool:
        """Whether one of its ids comes from a response that may only have accepted the work."""
        return any(binding.is_task for binding in self._bindings_of(self.names.ids))

    @property
    def names_accepted_task(self) -> bool:
        """Whether a profile or the status 202 says that one of its ids names a task."""
        histories = self._pool.routes.histories
        routes = (binding.route for binding in self._bindings_of(self.names.ids) if binding.is_task)
        return any(not route or histories.named(route).has_accepted_task for route in routes)

    @property
    def _needs_address(self) -> bool:
        """Whether only its client's address will identify a new session."""
        is_anonymous = not self.request.session and (self.rules.files_collide or self.classification.route.by_address)
        return is_anonymous or self.rules.sticky == "address"

    @property
    def _may_fetch_result(self) -> bool:
        """Whether a session's request is about earlier work. An upload or a new socket belongs with the next work."""
        route = self.classification.route
        if route.is_listed:
            return route.awaits_task
        return self.request.is_read or not self.classification.is_inference

    async def move_session(self, server: str) -> None:
        """Continue the session on the server that has answered in place of an unreachable one."""
        self._has_moved = self.request.holder is not None
        await self._bind_sessions(server, may_move=True)

    def cookie_to_set(self, server: str) -> str:
        """Return the `Set-Cookie` header for a client that has no cookie of a running server; empty for any other."""
        is_sticky = self.rules.sticky and self.classification.route.starts_session
        if not (self.rules.has_cookie and (self._starts_session or is_sticky)) or server in self._pool.members.draining:
            return ""
        if self._can_keep_session(self._server_of_cookie()) and not self._has_moved:
            return ""
        return f"{cookie_for(self._pool.policy, server)}; Path=/; HttpOnly; SameSite=Lax"

    def _can_keep_session(self, server: str) -> bool:
        """Return whether a server is up and awake."""
        member = self._pool.members.by_endpoint.get(server)
        return is_up(self._pool, server) and (member is None or member.tier is not Tier.ASLEEP)

    def _bindings_of(self, keys: Iterable[str]) -> list[Binding]:
        return [self.known[key] for key in keys if key in self.known]

    def _server_of_session(self) -> str:
        """Return the server of the first of the request's sessions that has one; empty if none has."""
        bound = self._bindings_of(self.names.sessions)
        return bound[0].holders[0] if bound else self._server_of_cookie()

    def _server_of_cookie(self) -> str:
        policy = self._pool.policy
        cookie = self.rules.has_cookie and find_cookie(self.request, policy)
        if not cookie:
            return ""
        endpoints = (*self._pool.members.by_endpoint, *self._pool.members.draining)
        return next((each for each in endpoints if cookie_for(policy, each) == cookie), "")

    def _choose_server(self) -> Engine | None:
        """Choose a new session's server: by load, or by its client's address if nothing else will identify it."""
        request = self.request
        if self._can_keep_session(server := self._server_of_cookie()):
            return self._pool.members.by_endpoint[server].engines[0]
        if self._needs_address:
            engines = {engine.stats: engine for engine in self._pool.health.serving_engines()}
            order = rendezvous_order(f"{request.owner} {request.client_address}", list(engines))
            return engines[order[0]] if order else None
        engine = self._scheduler.choose(request, None)
        if engine is not None:
            engine.state.tasks.record_session(self.clock.monotonic())
        return engine

    async def _bind_sessions(self, server: str, *, may_move: bool) -> str:
        """Bind the request's sessions, and return their server. That differs if a concurrent request was first."""
        request = self.request
        # Only work binds an address, or its files would be looked for on a server that has made none of them.
        skipped = self.names.file_scope if request.is_read and not request.session else ""
        for position, key in enumerate(key for key in self.names.sessions if key != skipped):
            known = self.known.get(key)
            if known is None or (may_move and known.holders != (server,)):
                self.known |= await self.bindings.replace({key: (known, Binding((server,)))})
            if may_move and not position:
                server = self.known[key].holders[0]
        return server

    def _record_return(self, holder: Holder) -> None:
        """Count a polled task as load, and note which routes have state."""
        self._record_fetch(holder.name, self.names.ids)
        engine = self._pool.members.engine(holder.name)
        for key in filter(self.known.__contains__, self.names.ids):
            binding = self.known[key]
            if binding.is_task and engine is not None:
                engine.state.tasks.record_poll(key, self.clock.monotonic())
            if binding.route and binding.holders == (holder.name,):
                self._record_state(binding.route)

    def _record_fetch(self, holder: str, names: Iterable[str]) -> None:
        """Note that a client has returned for the tasks of these names."""
        engine = self._pool.members.engine(holder) or next(iter(self._pool.members.draining_engines(holder)), None)
        if engine is not None:
            for name in names:
                engine.server.results.record_fetch(name)

    def _record_state(self, issuing_route: str) -> None:
        issuer = self._pool.routes.histories.named(issuing_route)
        issuer.has_state = True
        issuer.is_polled |= self.request.is_read
        if (history := self.classification.history) is not None:
            history.has_state = True
        if not self.bindings.has_shown_state:
            self.bindings.has_shown_state = True
            log.info(
                "%s has state: an id from %s has returned, so such requests go to the server that issued their id. "
                "If the servers share their state, --no-id-affinity turns this off",
                self._pool.policy,
                issuing_route,
            )
