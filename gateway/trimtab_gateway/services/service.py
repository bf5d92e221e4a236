"""One policy's servers behind the gateway, with everything that routes and admits its requests."""

import asyncio
from collections.abc import Callable, Container, Iterable, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from math import inf
from random import Random
from typing import Any, Protocol
from weakref import WeakValueDictionary

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab.balancer.shared_state import SharedState
from trimtab.contract import Balancing
from trimtab_gateway.admission.cold_start import ColdStart
from trimtab_gateway.admission.enforcement import describe_unenforced
from trimtab_gateway.admission.exchange import PermitExchange
from trimtab_gateway.admission.hold_queue import WAIT_REQUESTS, WAIT_SECONDS, HoldQueue
from trimtab_gateway.admission.leases import Leases
from trimtab_gateway.admission.messages import RefusalSummary
from trimtab_gateway.capacity.record import Source
from trimtab_gateway.follow_ups.bindings import Bindings, Memory
from trimtab_gateway.follow_ups.follow_up import FollowUp
from trimtab_gateway.grpc.stream import WatchRegistry
from trimtab_gateway.pool.adapter_loader import AdapterLoader
from trimtab_gateway.pool.client import Page
from trimtab_gateway.pool.health_check import Probe, probe
from trimtab_gateway.pool.membership import RankingMembership, fallback_membership
from trimtab_gateway.pool.model_client import ModelClient
from trimtab_gateway.pool.model_lists import REFRESH_SECONDS, ModelLists
from trimtab_gateway.pool.model_store import ModelStore
from trimtab_gateway.pool.poller import Poller
from trimtab_gateway.pool.pool import Pool
from trimtab_gateway.pool.server import Server, Tier
from trimtab_gateway.pool.upstream import Upstream, Upstreams
from trimtab_gateway.pool.watcher import Watcher
from trimtab_gateway.prefill.link import PrefillLink
from trimtab_gateway.profiles.catalog import Profiles
from trimtab_gateway.profiles.routes import Route
from trimtab_gateway.reporting.reporter import TrafficReporter
from trimtab_gateway.request.headers import Request
from trimtab_gateway.request.operators import Operators
from trimtab_gateway.runtime.lag import Lag
from trimtab_gateway.runtime.tasks import BackgroundTasks
from trimtab_gateway.scheduling.assignment import Assignment
from trimtab_gateway.scheduling.scheduler import Scheduler
from trimtab_gateway.services.combiner import CallSender, Combiner
from trimtab_gateway.services.direct import DirectService
from trimtab_gateway.services.hang_report import HangLog, HangReport, describe_hang
from trimtab_gateway.services.outcomes import Outcomes


class JobQueues(Protocol):
    """The queues of the jobs that this gateway accepts, and the processes behind them."""

    def running(
        self, tasks: BackgroundTasks, status_url: str, list_policies: Callable[[], Iterable[str]]
    ) -> AbstractAsyncContextManager[None]:
        """Return a context in which the processes run."""

    async def drain(self) -> None:
        """Take no more jobs, and return when the running ones have been stored."""

    async def inspect(self, tenant: str | None = None) -> dict[str, Any]:
        """Describe the queues, batches, failures and storage as JSON, for one tenant or all. May raise `QueueError`."""


@dataclass(slots=True)
class Shared:
    """What all services of a gateway have in common.

    Attributes:
        routes_by_model: whether the gateway chooses between services. If not, it has one, which gets every request.
        has_public_model_list: whether a client needs no API key to list the models of several services.
        forwards_fleet_commands: whether a command for all servers, such as a weight update, may go to only one.
        describes_requests: whether the proxy logs, traces or meters each request.
        has_authenticated_tenants: whether the proxy derives the tenant from an API key.
        balancer: who chooses the servers of a service whose policy does not say.
        publish_direct_routes: has Envoy balance these services, and no others, by itself; None if it cannot be told.
        timeout_seconds: how long a server may take to respond, if its policy does not say; None for no limit.
        wait_seconds: how long a request is held during a cold start.
        wait_requests: the capacity of each service's hold queue.
        fallback: the servers to use until any others are known.
        assignments: the requests in flight, by the id under which the proxy reports them.
        outcomes: the ended requests by policy. A service that goes and returns with its servers finds its own here.
        bypassed_until: the monotonic time until which Envoy has balanced requests by itself, which are not among those.
        is_listed: returns whether any service gives a server new work, under any name.
        guarded_routes: see `access.find_guarded_routes`; None until the services are known.
        follows_ids: whether a random id binds requests to the server that has issued it, also without a profile.
        bindings: which server holds which name, for all services.
        call_sender: sends a combined call through Envoy; None if Envoy is not configured for combining.
        has_combining_service: returns whether any service combines requests. Another thread may call it.
        jobs: the queues of HTTP jobs; None without `--jobs`.
        job_operators: who sees their ids on the dashboard, if API keys do not decide that.
    """

    routes_by_model: bool = False
    has_public_model_list: bool = False
    forwards_fleet_commands: bool = False
    describes_requests: bool = False
    has_authenticated_tenants: bool = False
    balancer: Balancing = Balancing.AUTO
    publish_direct_routes: Callable[[Sequence[DirectService]], None] | None = None
    lag: Lag = field(default_factory=Lag)
    timeout_seconds: float | None = None
    wait_seconds: float = WAIT_SECONDS
    wait_requests: int = WAIT_REQUESTS
    model_client: ModelClient = field(default_factory=ModelClient)
    redis_timeout_seconds: float = 1.0
    fallback: Sequence[str] = ()
    clock: Clock = SYSTEM_CLOCK
    send_probe: Probe = probe
    page_client: Callable[[Upstream, str], Page] = Page
    upstreams: Upstreams = field(default_factory=Upstreams)
    random: Random = field(default_factory=Random)
    watches: WatchRegistry = field(default_factory=WatchRegistry)
    assignments: dict[str, Assignment] = field(default_factory=dict)
    outcomes: WeakValueDictionary[str, Outcomes] = field(default_factory=WeakValueDictionary)
    bypassed_until: float = -inf
    is_listed: Callable[[Server], bool] = lambda _: False
    jobs: JobQueues | None = None
    job_operators: Operators = Operators.ALL
    guarded_routes: tuple[Route, ...] | None = None
    follows_ids: bool = True
    bindings: Memory = field(default_factory=Memory)
    has_combining_service: Callable[[], bool] = lambda: False
    call_sender: CallSender | None = None

    @property
    def profiles(self) -> Profiles:
        """The kinds of server that the gateway knows."""
        return self.model_client.profiles

    def has_requests(self, server: Server) -> bool:
        """Return whether a request to a server is open."""
        return any(assignment.address == server.address for assignment in self.assignments.values())


class Service:
    """One policy behind the gateway.

    Args:
        redis: the asyncio client that `state` uses; None if it has none.

    Attributes:
        on_change: called when the servers or their models may have changed.
        prefill: the link to its prefill servers, if it has the decode role.
        is_bypassed: whether Envoy balances it without the picker.
        overloads: the periods in which the picker could not keep up.
        hang_log: logs what `describe_hang` returns.
        model_labels: the names of the models that its metrics have shown.
    """

    def __init__(self, state: SharedState, redis: Any, shared: Shared) -> None:
        clock = shared.clock
        self._shared = shared
        self.policy = state.policy
        self.on_change: Callable[[], None] = lambda: None
        self.prefill: PrefillLink | None = None
        self.is_bypassed = False
        self.overloads = 0
        self.outcomes = shared.outcomes.setdefault(self.policy, Outcomes())
        self.hang_log = HangLog(self.policy)
        self.model_labels: set[str] = set()
        self.combiner = Combiner(self.policy, clock)
        self._has_announced_swaps = self._has_suggested_slots = False
        self.pool = pool = Pool(state, clock, shared.upstreams, shared.profiles)
        self.bindings = Bindings(self.policy, shared.bindings, redis, shared.redis_timeout_seconds, clock)
        self.scheduler = Scheduler(pool, shared.assignments, shared.random, clock)
        cold_start = ColdStart(pool, self._are_servers_usable)
        self.hold_queue = HoldQueue(
            self.scheduler, cold_start, shared.wait_seconds, shared.wait_requests, clock=clock, watches=shared.watches
        )
        self._refusals = RefusalSummary()
        self.exchange = PermitExchange(self.hold_queue, state, redis, shared.redis_timeout_seconds, clock)
        self.reporter = TrafficReporter(self.hold_queue.meter, state, redis, shared.redis_timeout_seconds, clock)
        self.leases = Leases(self.policy, self.hold_queue, self.exchange, redis)
        self.discovery = ModelLists(pool, shared.model_client, self._on_discovery, clock)
        self.adapters = AdapterLoader(pool, shared.model_client, self._on_discovery, clock)
        self._model_store = ModelStore(pool, redis if shared.routes_by_model else None, self._report_change, clock)
        self.watcher = Watcher(pool, shared)
        self.poller = Poller(pool, shared.model_client, shared.page_client, clock)
        pool.members.sources = self.default_sources = (RankingMembership(), fallback_membership(shared.fallback))
        pool.health.lag = shared.lag
        pool.health.hang = self.outcomes.hang
        pool.on_update = self._on_pool_update
        pool.health.on_availability = self._on_availability
        pool.update()

    @property
    def is_discovered(self) -> bool:
        """Whether every server has been looked up, and asked for its models if routing depends on them."""
        pool = self.pool
        needs_models = self._shared.routes_by_model or (pool.models.is_enabled and self.names_model_in_path)
        lacks_models = needs_models and (pool.models.unasked() or not self._model_store.has_loaded)
        return not (lacks_models or pool.members.resolver.unresolved() or self.discovery.awaits_first_look)

    @property
    def names_model_in_path(self) -> bool:
        """Whether its servers have models, but not OpenAI's API."""
        return any(profile.lists_only_natively for profile in self.pool.routes.profiles)

    @property
    def has_state(self) -> bool:
        """Whether any of its routes may get follow-ups."""
        return bool(self.pool.settings.sticky) or self.pool.routes.state.has_sessions or self.bindings.has_shown_state

    def follow_up(self, request: Request) -> FollowUp:
        """Return the stages that find the server with a request's state."""
        shared = self._shared
        return FollowUp(request, self.scheduler, self.bindings, shared.clock, follows_ids=shared.follows_ids)

    @property
    def balancer(self) -> Balancing:
        """Who should choose its servers."""
        return Balancing(self.pool.settings.balancer or self._shared.balancer)

    @property
    def timeout_seconds(self) -> float | None:
        """How long a server may be silent, before or within its response; None if there is no limit."""
        return self.pool.settings.timeout_seconds or self._shared.timeout_seconds

    @property
    def reads_prompts(self) -> bool:
        """Whether routing or admission needs the bodies of generation requests."""
        settings = self.pool.settings
        needs_model = self._shared.routes_by_model or self.pool.models.servers_differ
        return settings.prefix_aware or (settings.llm and bool(needs_model or settings.admission or settings.prefill))

    @property
    def prefill_policy(self) -> str:
        """The `namespace/name` of its prefill service; empty if it has none."""
        name = self.pool.settings.prefill
        return f"{self.policy.partition('/')[0]}/{name}" if name else ""

    @property
    def is_running(self) -> bool:
        """Whether a request would reach a server without a cold start."""
        return not self.hold_queue.cold_start.is_active and any(
            s.tier is not Tier.DOWN for s in self.pool.health.serving()
        )

    def needs_body(self, request: Request) -> bool:
        """Return whether a request's body holds a prompt to read, or a model on which the choice of server depends."""
        if self.reads_prompts and request.calls_generation_api and request.is_body_readable:
            return True
        settings = self.pool.settings
        is_guarded = self.prefill is not None and request.is_body_readable  # any route may carry transfer parameters
        return (is_guarded or self.pool.models.servers_differ) and settings.lists_models and request.may_name_model

    def refresh_models_if_old(self) -> None:
        """Have the servers' models read again if that is due, because clients are using the gateway."""
        if self.pool.models.is_enabled:
            self.discovery.refresh(REFRESH_SECONDS)

    def spread_adapter(self, model: str) -> None:
        """Have more servers load a model that only some have, if they can do that on demand."""
        if self.pool.settings.llm and self.pool.models.is_partial(model):
            self.adapters.offer(model)

    async def run(self) -> None:
        """Follow the ranking, discover, probe and poll the servers, and admit requests, until cancelled."""
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self.pool.state.start())
                tasks.create_task(self.pool.upkeep.run())
                tasks.create_task(self.discovery.run())
                tasks.create_task(self.adapters.run())
                tasks.create_task(self.watcher.run())
                tasks.create_task(self.poller.run())
                tasks.create_task(self._model_store.run())
                tasks.create_task(self.exchange.run())
                tasks.create_task(self.reporter.run())
        finally:
            await self.pool.state.close()

    def describe(self, ignored: Container[Server] = ()) -> tuple[str, list[str]]:
        """Return the service's state in one line, and its current problems apart from the health of some servers."""
        pool = self.pool
        status = pool.state.status()
        problems = [status.fault] if status.fault else []
        problems += pool.health.problems(ignored)
        problems += self.discovery.problems()
        problems += self.combiner.list_problems()
        problems += self._find_redis_problems()
        routing = f"requests go to {_count(len(pool.health.serving()), 'server')}"
        if pool.members.is_asleep:
            routing = "the service sleeps, and requests wait"
        elif pool.health.are_all_servers_asleep:
            routing = "all servers sleep, and inference requests get 503"
        elif self.is_bypassed and self.balancer is Balancing.ENVOY:
            routing += ", chosen by Envoy"
        elif pool.settings.prefix_aware:
            routing += " by prompt prefix"
        elif pool.has_inferred_slots and not self.hold_queue.terms.limit:
            routing += ", and wait in the gateway because those refuse them while busy"
        summary = f"ranking {status.state}, {routing}" if pool.state.expects_ranking else routing
        if self._shared.routes_by_model and self.is_discovered:
            model_count = len(pool.models.cards())
            summary += f", {_count(model_count, 'model')}"
            if not model_count and pool.settings.llm and pool.members.source is not None:
                problems.append("no model name is known; list the names in the policy's routing.models")
        if pool.members.source is not None:
            summary += f", servers from {pool.members.source.name}"
        return summary, problems

    def describe_hang(self, *, has_counts: bool = True) -> HangReport | None:
        """Describe the service's hang, if it has one."""
        hang = self.outcomes.hang
        if hang.since is None:
            return None
        in_flight = round(sum(server.stats.in_flight for server in self.pool.servers))
        return describe_hang(hang, in_flight, self._shared.clock.monotonic(), has_counts=has_counts)

    def _find_redis_problems(self) -> list[str]:
        """Describe what could not be stored, and name each error once."""
        tasks_by_error: dict[str, list[str]] = {}
        for task, error in (
            ("keep the model names in Redis", self._model_store.error),
            ("report the requests to the controller", self.reporter.error),
            ("share sessions and ids through Redis, so other gateways lack them", self.bindings.error),
        ):
            if error:
                tasks_by_error.setdefault(error, []).append(task)
        return [f"cannot {', or '.join(tasks)}: {error}" for error, tasks in tasks_by_error.items()]

    def find_unenforced(self) -> list[str]:
        """Describe each stated target or limit that has no effect on this service's servers."""
        stated = self.hold_queue.terms.stated_rules
        problems = [] if self.discovery.is_recognising else describe_unenforced(stated, self.pool)
        kinds = sorted(
            profile.name for profile in self.pool.models.profiles if profile.is_llm and profile.name != "vllm"
        )
        if self.prefill is not None and kinds and not self.pool.settings.prefill_sidecar:
            problems.append(
                f"the gateway can split requests only for vLLM, and these decode servers run {' and '.join(kinds)}; "
                "put llm-d's sidecar before them and pass --prefill-sidecar (routing.prefillSidecar), "
                "or list no prefill servers"
            )
        return [*problems, *self.pool.settings.notices]

    def take_swap_notice(self) -> str:
        """Return a line for the log the first time that the servers are known to swap models; otherwise empty."""
        if self._has_announced_swaps or not self.pool.swaps_models:
            return ""
        self._has_announced_swaps = True
        seconds = self.pool.load_time.seconds
        duration = "" if seconds is None else f", in about {seconds:.2f} s each"
        return f"its servers load models on demand{duration}, so requests are routed and grouped by their model"

    def take_slots_advice(self) -> str:
        """Return a line for the log the first time that stated slots would shorten a queue; otherwise empty."""
        pool = self.pool
        has_choice = len(pool.engines) > 1 and pool.settings.may_infer_slots
        if self._has_suggested_slots or pool.settings.llm or not has_choice:
            return ""
        for engine in pool.engines:
            if not engine.state.capacity.learner.has_evident_queue:
                continue
            usage = engine.state.slot_usage
            if usage.source is not Source.STATED:
                self._has_suggested_slots = True
                return (
                    f"requests queue inside {engine.name}, which seems to run {usage.slots:g} at a time; set --slots, "
                    "or a policy's concurrency.perInstance, so that they wait in the gateway for the first free server"
                )
        return ""

    def summarize_refusals(self) -> str:
        """Return a line for the log on the latest refusals; empty if none is due."""
        queue = self.hold_queue
        rules = next(iter(queue.decode_queues), queue).terms.stated_rules
        return self._refusals.take(queue.counters.refused, rules, self._shared.clock.monotonic())

    def _on_pool_update(self) -> None:
        """Have any new servers discovered."""
        self.pool.models.is_enabled = self._needs_models()
        self.watcher.on_servers()
        self.discovery.on_members()
        self._report_change()

    def _needs_models(self) -> bool:
        """Return whether routing depends on the servers' models."""
        settings = self.pool.settings
        return (
            self._shared.routes_by_model or settings.lists_models or settings.prefix_aware or self.names_model_in_path
        )

    def _on_availability(self) -> None:
        """Have the name of a server that is down looked up again."""
        self.watcher.on_servers()
        self.discovery.on_availability()
        self._report_change()

    def _on_discovery(self) -> None:
        """Pass on what discovery has found, and spread an adapter that one server has just loaded."""
        if not self.pool.models.is_enabled and self._needs_models():
            self._on_pool_update()
        for model in self.pool.models.take_new_names():
            self.spread_adapter(model)
        self._model_store.sync_soon()
        self._report_change()

    def _report_change(self) -> None:
        """Tell admission and the poller, and call the current `on_change`."""
        self.hold_queue.new_servers.update(self._shared.clock.monotonic())
        self.poller.on_servers()
        self.on_change()

    def _are_servers_usable(self) -> bool:
        """Return whether requests can be sent to the current servers."""
        return self.is_discovered and self._shared.watches.all_acknowledged()


def _count(number: int, noun: str) -> str:
    """Return a number with its noun, in the singular or plural."""
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"
