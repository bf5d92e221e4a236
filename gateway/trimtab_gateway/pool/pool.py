"""The pool of one service's servers, which joins their membership, the ranking's advice and their health.

This module does no I/O.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from math import inf

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab.balancer.shared_state import SharedState
from trimtab.contract import Admission, Endpoint
from trimtab_common.policy.concurrency_limit import base_limit
from trimtab_gateway.capacity.record import stated_slots
from trimtab_gateway.engines.load_time import LoadTime
from trimtab_gateway.engines.speed import Speeds, beyond_tolerance
from trimtab_gateway.pool.fleet_health import FleetHealth
from trimtab_gateway.pool.members import Members
from trimtab_gateway.pool.membership import Member
from trimtab_gateway.pool.models import ModelCatalog
from trimtab_gateway.pool.routes import ServiceRoutes
from trimtab_gateway.pool.server import Engine, Server
from trimtab_gateway.pool.settings import ServiceSettings
from trimtab_gateway.pool.upkeep import Upkeep
from trimtab_gateway.pool.upstream import Upstreams
from trimtab_gateway.profiles.catalog import Profiles
from trimtab_gateway.profiles.profile import Profile
from trimtab_gateway.request.headers import Request

MAX_MODEL_CHARACTERS = 256
"""The part of a model's name that counts, which bounds the memory for it."""


class Pool:
    """The servers of one policy.

    Args:
        state: keeps the servers' statistics, and reads the ranking.

    Attributes:
        settings: `policy_settings`, updated with those of any ranking.
        policy_settings: the settings from the flags or the policy's file.
        neighbours: the pools of other services that have one of this service's models.
        has_inferred_slots: whether requests wait because a server has been seen to refuse them while it is busy.
        has_recent_refusal: whether a server has refused a prediction, perhaps because another gateway had filled it.
        speeds: how fast each server prefills, compared with the others.
        load_time: how long they take to load a model.
        reports_models: whether one has reported which models it has loaded.
        timed_tokens: the output tokens whose latency the readings have reported.
        on_update: called after `update`.
    """

    def __init__(
        self,
        state: SharedState,
        clock: Clock = SYSTEM_CLOCK,
        upstreams: Upstreams | None = None,
        profiles: Profiles | None = None,
    ) -> None:
        self._current_turn = 0.0
        self._slowdowns_by_weight: Mapping[str, float] = {}
        self.state = state
        self.policy = state.policy
        self.settings = self.policy_settings = ServiceSettings()
        self.speeds = Speeds()
        self.members = Members(
            state,
            upstreams or Upstreams(),
            clock,
            create_server=partial(Server, self),
            on_new_member=self.speeds.forget,
            on_sleep_expired=self.update,
            on_drain_ended=self._report_availability,
        )
        self.health = FleetHealth(self.members, state, clock)
        self.upkeep = Upkeep(self, clock)
        self.neighbours: Sequence[Pool] = ()
        self.has_waiting_submissions = False
        self.has_inferred_slots = self.has_recent_refusal = False
        self.load_time = LoadTime()
        self.reports_models = False
        self.timed_tokens = 0.0
        self.models = ModelCatalog(profiles)
        self._routes = ServiceRoutes(self.models.all_profiles)
        self._routes_basis = (-1, False, False)
        self.on_update: Callable[[], None] = lambda: None
        state.follow_ranking(self.update)

    @property
    def servers(self) -> list[Server]:
        """The servers that can get requests, whatever their health."""
        return self.members.servers

    @property
    def engines(self) -> list[Engine]:
        """The engines of those servers."""
        return self.members.engines

    def update(self) -> None:
        """Rebuild the pool from its membership source and the ranking."""
        ranking = self.state.ranking
        self.settings = self.policy_settings
        if ranking is not None:
            self.settings = self.settings.updated_with(ranking.gateway_settings)
        members, rows = self.members.update(self.settings)
        self.health.on_members()
        self._apply_advice(rows)
        self._apply_profiles(members)
        self.upkeep.on_change()
        self.on_update()

    def set_neighbours(self, pools: Sequence[Pool]) -> None:
        """Set the pools that share a model with this one, and have their servers' health compared."""
        self.neighbours = pools
        self.health.set_neighbours([pool.health for pool in pools])

    def find_server(self, address: str) -> Server | None:
        """Return the server with this IP:PORT, in this pool or in a neighbour."""
        return next(filter(None, (pool.members.server_at(address) for pool in (self, *self.neighbours))), None)

    def _report_availability(self) -> None:
        """Call the current `on_availability`, which the service sets after the pool has been built."""
        self.health.on_availability()

    # Profiles and routes

    def _apply_profiles(self, members: Sequence[Member]) -> None:
        """Pass on the members to the catalog of models, with what their source has recognised them as."""
        self.models.set_endpoints(list(self.members.by_endpoint), self.settings.models)
        for member in members:
            is_engine = self.models.profile_of(member.endpoint).lists_models  # its list of models has identified it
            if member.profile is not None and not (is_engine and member.profile.is_generic):
                self.record_profile(member.endpoint, member.profile)
            if member.app_models:
                self.models.record_names(member.endpoint, member.app_models)

    def record_profile(self, endpoint: str, profile: Profile) -> None:
        """Store what a server has been recognised as, and have it asked whether it is ready."""
        server = self.members.by_endpoint.get(endpoint)
        if server is not None and server.profile is not profile:
            self.models.record_profile(endpoint, profile)
            if profile.ready is not None:
                self.health.suspect(server)

    @property
    def routes(self) -> ServiceRoutes:
        """The routes that the servers' profiles describe."""
        settings = self.settings
        if (basis := (self.models.version, settings.llm, settings.has_openai_api)) != self._routes_basis:
            self._routes_basis = basis
            self._routes.set_profiles(self.models.profiles, is_llm=settings.llm, has_openai_api=settings.has_openai_api)
        return self._routes

    # Loaded models

    @property
    def target_seconds(self) -> float:
        """The stated latency target of a whole response; infinity if there is none."""
        settings = self.settings
        return (settings.admission.response_seconds if settings.admission else settings.response_seconds) or inf

    @property
    def swaps_models(self) -> bool:
        """Whether the servers are known to load models on demand."""
        return self.reports_models or self.load_time.seconds is not None

    @property
    def may_swap_models(self) -> bool:
        """Whether they do, or the responses have yet to rule that out."""
        return self.load_time.is_undecided or self.swaps_models

    def model_of(self, request: Request) -> str:
        """Return the model that a request needs in memory; empty if it names none."""
        return self.models.listed_name(request.checkpoint or request.model)[:MAX_MODEL_CHARACTERS]

    # Limits

    @property
    def limit(self) -> int | None:
        """The concurrency limit of all gateways together; None if there is none."""
        if (ranking := self.state.ranking) is not None:
            return ranking.limit
        rules = self.settings.concurrency
        return None if rules is None else base_limit(rules, len(self.health.serving()))

    def stated_slots(self, rules: Admission) -> float:
        """Return the most predictions that one engine may have by these rules."""
        return stated_slots(rules, self.limit, len(self.health.serving()), len(self.health.serving_engines()))

    # Weights and speeds

    def _apply_advice(self, rows: Sequence[Endpoint]) -> None:
        """Take each server's cache size and relative speed from its row."""
        for row in rows:
            engines = self.members.by_endpoint[row.endpoint].engines
            for engine in engines:
                engine.state.cache_tokens = row.cache_tokens and row.cache_tokens // len(engines)
        self.speeds.keep_only(self.members.by_endpoint)
        top_weight = max((row.weight for row in rows), default=0.0)
        self._slowdowns_by_weight = beyond_tolerance({r.endpoint: top_weight / r.weight for r in rows if r.weight})

    def slowdowns(self, now: float) -> Mapping[str, float]:
        """Return the factor by which each slow server is slower. Without any first tokens, the weights tell."""
        measured = self.speeds.slowdowns(now)
        return measured if self.speeds.seconds_per_byte else self._slowdowns_by_weight

    def take_turn(self, engine: Engine) -> None:
        """Move an engine back in line by the inverse of its weight, as in start-time fair queueing."""
        self._current_turn = max(self._current_turn, engine.turn)
        engine.turn = self._current_turn + engine.server.stats.inverse_weight
