"""A request in flight on a server, whose outcome feeds that server's health."""

from collections.abc import Callable
from http import HTTPStatus
from math import inf

from trimtab._clock import Clock
from trimtab.balancer.prompt import least_uncached_bytes
from trimtab.balancer.shared_state import REFUSAL_STATUSES
from trimtab_gateway.capacity.estimate import Sample
from trimtab_gateway.engines.model_cache import ModelUse
from trimtab_gateway.engines.state import SentRequest
from trimtab_gateway.engines.tasks import Task
from trimtab_gateway.pool.host_check import warn_of_refused_host
from trimtab_gateway.pool.progress import Attempt
from trimtab_gateway.pool.server import Engine, Tier
from trimtab_gateway.request.headers import Request
from trimtab_gateway.request.reasons import ChosenBy
from trimtab_gateway.runtime import http_status
from trimtab_gateway.scheduling.context import Prompts
from trimtab_gateway.scheduling.filters.context_length import is_last_resort
from trimtab_gateway.scheduling.metrics import Failure, Histogram, PickerMetrics, metrics_of
from trimtab_gateway.scheduling.slot_cache import usable_bytes

BUSY_STATUSES = frozenset({*REFUSAL_STATUSES, HTTPStatus.CONFLICT})
ABORTED_STATUS = 499
"""Status recorded for a response that ends early for an unknown reason. Like any 4xx, it only blames outliers."""


class Assignment:
    """One request that is in flight on a server, until `finish` is called.

    Attributes:
        address: the server's IP:PORT.
        rank: the data-parallel rank that was chosen; None if the server has a single engine.
        may_retry: whether the proxy may send the request elsewhere if this server refuses it.
        status: of the server's response; 0 before it arrives, or if the proxy made the response itself.
        outcome: the same, or the status of a later failure in the body.
        was_excess: whether it is a job that the server refused while the gateway was searching for its slots.
        on_stored: called with the id under which the server has stored the response.
        failure: what went wrong after the response's headers, or that the client left before its body.
        retried_from: the endpoint that the proxy tried first, if it has sent the request again.
        timed_route: the same object for all requests whose times are comparable, as in `Attempt`.
        on_finished: called when no more reports about the response can arrive.
    """

    __slots__ = (
        "_assignments",
        "_attempt",
        "_began_at",
        "_classification",
        "_clock",
        "_engine",
        "_first_token_at",
        "_is_download",
        "_is_timed",
        "_measures_speed",
        "_metrics",
        "_model_use",
        "_prefills",
        "_prompts",
        "_proves_health",
        "_request",
        "_sample",
        "_sent",
        "_server",
        "_server_metrics",
        "_times_prediction",
        "address",
        "chosen_by",
        "failure",
        "id",
        "may_retry",
        "on_finished",
        "on_stored",
        "outcome",
        "rank",
        "retried_from",
        "status",
        "task",
        "ticket",
        "timed_route",
        "was_excess",
    )

    def __init__(
        self,
        request_id: str,
        engine: Engine,
        request: Request,
        prompts: Prompts,
        *,
        has_alternative: bool,
        assignments: dict[str, Assignment],
        metrics: PickerMetrics,
        clock: Clock,
    ) -> None:
        self._assignments = assignments
        self._clock = clock
        self._metrics = metrics
        self._request = request
        self._prompts = prompts
        self._classification = engine.pool.routes.classify(request)
        self._start_on(engine)
        self._is_timed = self._prefills = True
        self.status = self.outcome = 0
        self._began_at = self._first_token_at = inf
        self.was_excess = self._is_download = False
        self.task: Task | None = None  # the work that goes on after the response
        self.on_stored: Callable[[str], None] | None = None
        self.on_finished: Callable[[], None] | None = None
        self.failure: Failure | None = None
        self.retried_from = ""
        self.chosen_by = request.reasons.choices.get(engine)
        budget = engine.pool.state.retry_budget
        budget.deposit()
        placement = self.ticket.placement
        is_pinned = request.holder is not None or (placement is not None and placement.is_pinned)
        self.may_retry = has_alternative and budget.allows_retry() and not is_pinned and _has_rank_everywhere(engine)
        self.rank = engine.rank
        self.id = request_id
        assignments[request_id] = self

    def _start_on(self, engine: Engine) -> None:
        """Count the request as in flight on an engine."""
        self._engine = engine
        self._server = server = engine.server
        self.address = server.address
        prompt = self._prompts.get(server.pool)
        now = self._clock.monotonic()
        model = server.pool.models.listed_name(self._request.model)
        self._sent: SentRequest | None = None
        self._sample: Sample | None = None
        route, _, history, is_inference, is_prediction = self._classification
        is_minor = history is not None and server.pool.routes.histories.is_minor(history)
        self._measures_speed = is_inference and not (is_minor or route.starts_task)
        # A server whose model hangs still answers quick routes.
        self._proves_health = self._measures_speed or route.starts_task
        self._attempt: Attempt | None = None
        self.timed_route: object = None
        if is_inference:
            server.pool.take_turn(engine)
            is_timed = is_prediction and self._proves_health  # a submission can hang too
            self.timed_route = (history or route) if is_timed else None
            self._attempt = server.health.record_sent(self.timed_route, now)
            if server.health.breaker.is_open:
                self._update_health()
        # A request without a body may be a WebSocket, whose time says nothing about the model.
        is_measured = self._request.has_body and self._measures_speed
        self._times_prediction = is_measured and is_prediction
        is_backlog = is_inference and not self._request.traffic.may_queue
        if is_measured or is_backlog:
            self._sample = engine.state.start_sample(now, is_prediction=is_prediction, is_backlog=is_backlog)
        self._model_use: ModelUse | None = None
        if is_measured and (model or self._request.checkpoint) and not engine.keeps_its_models:
            has_free_slot = engine.stats.in_flight < engine.state.parallel_requests
            needed_model = server.pool.model_of(self._request)
            self._model_use = server.model_cache.record_sent(needed_model, now, has_free_slot=has_free_slot)
        if self._times_prediction:
            engine.state.predictions.record_sent(now, self._request.content_length)
        if self._request.calls_generation_api:
            size_bytes = self._request.body_bytes if prompt is None else prompt.size_bytes
            cached_bytes = 0 if prompt is None else usable_bytes(engine, prompt)
            shows_start = self._request.awaits_first_token and not self._request.may_withhold_output
            self._sent = SentRequest(model, now, size_bytes, size_bytes - cached_bytes, engine.state.batches_ahead)
            self._sent.is_prefill_visible = self._request.is_streaming and not self._request.may_withhold_output
            if prompt is not None:
                self._sent.hashes = prompt.hashes
            engine.state.record_sent(self._sent, shows_start=shows_start)
        self.ticket = server.pool.state.open_ticket(engine.stats, prompt, now)
        self._server_metrics = metrics_of(server)
        self._server_metrics.count_request(self.ticket)

    def on_response(self, status: int, served_by: str, attempts: int, *, follows_failure: bool = False) -> None:
        """Record the response's status and any retry, and move the request if a different server has answered.

        Args:
            served_by: that server's IP:PORT; empty if the proxy does not say.
            follows_failure: whether a retry was caused by a 500 or a connection error, and not by a refusal.
        """
        chosen = self._server
        self.status = self.outcome = status
        if attempts > 1:
            self.retried_from = chosen.endpoint
            self._metrics.failures[Failure.RETRIED] += 1
            if self.may_retry:
                chosen.pool.state.retry_budget.withdraw()
        if status >= http_status.BAD_REQUEST:
            self._metrics.failures[failure_of(status)] += 1
            warn_of_refused_host(chosen, status)
        may_be_loading = status >= http_status.BAD_REQUEST and chosen.profile.ready is not None
        if attempts > 1 or not status or may_be_loading or status >= http_status.INTERNAL_SERVER_ERROR:
            chosen.pool.health.suspect(chosen)
        if not follows_failure:
            self._record_status(status, was_retried=attempts > 1 and served_by not in ("", self.address))
        if served_by in ("", self.address):
            self._judge_response()
            if self._sent is not None:
                self._sent.answered_at = self._clock.monotonic()
                self._sent.has_ended = not self._request.is_streaming
            elif status == http_status.OK:
                chosen.pool.health.record_command(chosen, self._request.path)
            if chosen.tier is Tier.DOWN and http_status.OK <= status < http_status.BAD_REQUEST:
                self._record_recovery()
            self._release_if_cheap()
        else:
            self._move_to(served_by, was_retried=attempts > 1, follows_failure=follows_failure)

    def _move_to(self, served_by: str, *, was_retried: bool, follows_failure: bool) -> None:
        """Leave the chosen server, which has refused, has failed, or is not known to the proxy yet."""
        fails_everywhere = follows_failure and self.status == http_status.INTERNAL_SERVER_ERROR
        if fails_everywhere:  # the input is to blame
            self._request.failed_on = self.address
        is_fault = follows_failure or (was_retried and self._is_fault(http_status.TOO_MANY_REQUESTS))
        self._end_attempt(is_fault=is_fault)
        self._leave_engine(succeeded=False)
        self.ticket.release(ok=False if was_retried and not fails_everywhere else None)
        self._update_health()
        self._is_timed = False  # the proxy does not say when the request reached the other server
        self.address = served_by
        self.chosen_by = ChosenBy.RETRY if was_retried else ChosenBy.PROXY
        if server := self._server.pool.find_server(served_by):
            rank = self.rank or 0
            self._start_on(server.engines[rank if rank < len(server.engines) else 0])
            self._judge_response()
            self._release_if_cheap()

    def _record_status(self, status: int, *, was_retried: bool) -> None:
        """Let the chosen engine's capacity learn from a refusal, which the proxy hides if it retries elsewhere."""
        capacity = self._engine.state.capacity
        own_status = http_status.TOO_MANY_REQUESTS if was_retried else status
        if self._sample is not None and capacity.learner.record_status(self._sample, own_status):
            self.was_excess = self._sample.is_backlog and capacity.stated == inf and not was_retried

    def _is_fault(self, status: int) -> bool:
        """Return whether a status counts against the server. A refusal beside other work only says that it is busy."""
        stats = self._server.stats
        if status in BUSY_STATUSES:
            is_idle = stats.fleet_requests() <= 1 and not self._engine.state.tasks.count
            return is_idle and status in REFUSAL_STATUSES
        is_outlier = status >= http_status.BAD_REQUEST and stats.rejections_counted > 0
        return status >= http_status.INTERNAL_SERVER_ERROR or is_outlier

    def _judge_response(self) -> None:
        """Tell the server's health about the response's status."""
        if not 0 < self.status < http_status.BAD_REQUEST:
            self._end_attempt(is_fault=self._is_fault(self.status))
            return
        attempt, self._attempt = self._attempt, None
        if attempt is None:
            return
        health = self._server.health
        was_open = health.breaker.is_open
        if not self._is_timed:
            attempt.route = None
        if self._proves_health:
            self._began_at = self._clock.monotonic()
            health.record_answer(attempt, self._began_at)
        else:
            health.record_end(attempt, self._clock.monotonic(), is_fault=False)
        if was_open or health.has_recovered:
            self._update_health()

    def _end_attempt(self, *, is_fault: bool) -> None:
        """Tell the server's health that the request gets no answer there."""
        attempt, self._attempt = self._attempt, None
        if attempt is not None:
            self._server.health.record_end(attempt, self._clock.monotonic(), is_fault=is_fault)
            if is_fault:
                self._record_fault()
            self._update_health()

    def _record_fault(self) -> None:
        """Count an error against the server, unless the same request has already failed elsewhere."""
        server = self._server
        if self._classification.is_inference and not self._request.failed_on:
            server.health.record_fault(server.pool.health.peers_of(server), self._clock.monotonic())

    def abandon(self) -> float:
        """Note that nobody waits for the response any more, and return the seconds until the server should be done.

        That is 0 once the response has begun, because a server notices a closed connection when it next writes.
        """
        attempt, self._attempt = self._attempt, None
        if attempt is None:
            return 0.0
        server = self._server
        seconds = server.health.record_abandoned(attempt, server.pool.health.peers_of(server), self._clock.monotonic())
        self._update_health()
        goes_on = self._measures_speed and self._classification.is_prediction and not server.profile.stops_on_disconnect
        return seconds if goes_on else 0.0

    def _record_recovery(self) -> None:
        """Take a successful response for more proof than a probe. A server that is loading answers cheap ones too."""
        server = self._server
        needs_inference = server.profile.ready or server.awaits_inspection or self._request.holder is not None
        if self._classification.is_inference or not needs_inference:
            server.pool.health.record_probe(server, "")

    def _release_if_cheap(self) -> None:
        """Stop counting a poll, a heartbeat or an event socket as load once it is answered."""
        is_load = self._classification.is_inference or self._classification.route.awaits_task
        if not is_load and 0 < self.status < http_status.BAD_REQUEST:
            self.ticket.release(None, seconds=0.0)

    @property
    def awaits_response(self) -> bool:
        """Whether it is an inference request whose response has not begun."""
        return self._attempt is not None

    @property
    def expects_503(self) -> bool:
        """Whether it exceeds the slots that its server has shown by answering 503."""
        return self._sample is not None and self._engine.state.capacity.learner.expects_503(self._sample)

    @property
    def request(self) -> Request:
        """The client's request. For a combined call, this is a copy of its leader's."""
        return self._request

    @property
    def engine(self) -> Engine:
        """The engine that has the request."""
        return self._engine

    @property
    def prompt_and_uncached_bytes(self) -> tuple[int, int]:
        """The prompt's size, and the part of it that the engine lacked."""
        return (0, 0) if self._sent is None else (self._sent.prompt_bytes, self._sent.uncached_bytes)

    def skip_prefill(self) -> None:
        """Note that another server prefills the prompt. A refusal frees its blocks, so that must not be retried."""
        self._prefills = self.may_retry = False
        if self._sent is not None:
            self._engine.state.record_remote_prefill(self._sent, self._clock.monotonic())

    def on_first_token(self, *, may_be_withheld: bool = False) -> None:
        """Record the time to the response's first token, and learn the server's speed from it."""
        self._began_at = self._first_token_at = self._clock.monotonic()
        self._record_elapsed(self._server_metrics.ttft_seconds, self._first_token_at - self.ticket.started)
        if self._sent is not None:
            self._engine.state.record_first_token(self._sent, self._clock.monotonic())
        if self._is_timed and self._prefills and not may_be_withheld and self._shows_prefill_speed:
            ticket = self.ticket
            now = self._clock.monotonic()
            cached_bytes = 0 if ticket.placement is None else ticket.placement.cached_bytes
            speeds = self._server.pool.speeds
            speeds.record(ticket.endpoint, now - ticket.started, self._least_uncached_bytes(), now, cached_bytes)

    @property
    def _shows_prefill_speed(self) -> bool:
        """Whether its first token is a fair sample. A server with few slots gives too few to outweigh a delayed one."""
        is_delayed = self._sent is not None and self._sent.is_prefill_delayed
        return not is_delayed or self._server.profile.cache.shares_prefixes

    def _least_uncached_bytes(self) -> int:
        """Return a low estimate of the text that the server prefills; 0 if the request has no prompt."""
        placement = self.ticket.placement
        return 0 if placement is None else least_uncached_bytes(placement.prompt_bytes, placement.cached_bytes)

    def on_stream_failure(self, status: int, failure: Failure) -> None:
        """Record `status` as the outcome of a response that failed after its headers reported success."""
        if self.status and (self.ticket.open or not self._classification.is_inference):
            self._metrics.failures[failure] += 1
            self.outcome = status
            self.failure = failure
            self.ticket.release_with_status(status)
            if status >= http_status.INTERNAL_SERVER_ERROR:
                self._record_fault()
                self._server.pool.health.suspect(self._server)

    def on_unanswered(self) -> None:
        """Record that the client left before the first byte of the response's body."""
        if self.ticket.open:
            self._metrics.failures[Failure.UNANSWERED] += 1
            self.failure = Failure.UNANSWERED
            self._server.pool.state.release_unanswered(self.ticket)
            if self._server.stats.last_success_at < self.ticket.started:
                self._server.pool.health.suspect(self._server)

    def on_response_id(self, response_id: str) -> None:
        """Record that the server has stored this response."""
        self.ticket.record_response(response_id)
        if self.on_stored is not None:
            self.on_stored(response_id)

    def on_answered(self) -> None:
        """Note that the model's work is done, so that the response's transfer is not timed as a part of it."""
        self._request.answered_at = self._clock.monotonic()
        is_success = http_status.OK <= self.status < http_status.MULTIPLE_CHOICES
        self._leave_engine(succeeded=is_success and self.ticket.open)

    def become_download(self) -> None:
        """Stop taking room on the engine. The request still counts for the choice of a server, and for its drain."""
        self._is_download = True
        self._engine.state.downloads += 1

    @property
    def worked_until(self) -> float:
        """When the server's work ended; the present while that is unknown."""
        answered_at = self._request.answered_at
        return answered_at if answered_at < inf else self._clock.monotonic()

    def release_load(self) -> None:
        """Note that the server is free before the outcome is known, as the client's next request may come first."""
        self._server.pool.state.release_load(self.ticket)
        if self._sent is not None:
            self._engine.state.record_departure(self._sent)

    def finish(self, *, is_complete: bool = True) -> None:
        """Stop counting the request as in flight, and report its outcome unless that has been done."""
        self._assignments.pop(self.id, None)
        self._announce_end(is_complete=is_complete)
        ended_at = self.worked_until
        seconds = ended_at - self.ticket.started
        is_success = http_status.OK <= self.status < http_status.MULTIPLE_CHOICES
        has_succeeded = is_complete and self.ticket.open and is_success
        self._leave_engine(succeeded=has_succeeded)
        if has_succeeded and self._proves_health:
            self._server.health.record_success()
            silent_seconds = min(seconds, self._first_token_at - self.ticket.started)
            self._server.pool.health.hang.record_success(self.timed_route, silent_seconds, self._began_at, ended_at)
        history = self._classification.history
        if history is not None and is_complete and is_success:
            self._server.pool.routes.histories.record_response(history, seconds)
        if not is_complete:
            self.ticket.release_with_status(ABORTED_STATUS)
        elif self.status == http_status.BAD_REQUEST and is_last_resort(self._engine, self._request, self._prompts):
            # The largest server gets all prompts that are too long, which would make it an outlier.
            self._server.pool.state.release_invalid(self.ticket)
        elif self._request.failed_on and not is_success:  # one bad job must not count against a server many times
            self.ticket.release(None)
        elif self.status:
            if self._classification.is_inference:
                self._record_elapsed(self._server_metrics.latency_seconds, seconds)
            if is_success and not self._measures_speed:
                self.ticket.release(None, seconds=0.0)
            self._server.pool.state.release_answered(self.ticket, self.status, seconds)
        else:
            self.ticket.release(None)
        if self._server.stats.failures:
            self._update_health()

    def _announce_end(self, *, is_complete: bool) -> None:
        """Settle `failure`, and call `on_finished` once."""
        if not is_complete:
            self.failure = self.failure or Failure.CUT_STREAM
        on_finished, self.on_finished = self.on_finished, None
        if on_finished is not None:
            on_finished()

    def _leave_engine(self, *, succeeded: bool) -> None:
        """Take the request out of its engine's state."""
        if self._is_download:
            self._is_download = False
            self._engine.state.downloads -= 1
        self._end_attempt(is_fault=False)
        use, self._model_use = self._model_use, None
        if use is not None:
            is_serial = self._engine.state.parallel_requests == 1
            now = self._clock.monotonic()
            self._server.model_cache.record_end(use, now, succeeded=succeeded, is_serial=is_serial)
        sample, self._sample = self._sample, None
        if sample is not None:
            learner = self._engine.state.capacity.learner
            learner.record_end(sample, self._clock.monotonic(), succeeded=succeeded and self._is_timed)
        if sample is not None and self._times_prediction:
            rules = self._server.pool.settings.admission
            slo_seconds = None if rules is None else rules.latency_target_seconds
            now = self._clock.monotonic()
            self._engine.state.predictions.record_end(
                sample,
                now,
                succeeded=succeeded,
                slo_seconds=slo_seconds,
                has_caller=self._request.traffic.has_caller,
                size_bytes=self._request.content_length,
            )
        if self._sent is None:
            return
        self._engine.state.record_end(self._sent, self._clock.monotonic(), succeeded=succeeded)
        self._sent = None

    def _record_elapsed(self, histogram: Histogram, seconds: float) -> None:
        """Observe the time since the server was chosen. Failures are left out, because they would look fast."""
        if self._is_timed and self.ticket.open and self.status < http_status.BAD_REQUEST:
            histogram.observe(seconds)

    def _update_health(self) -> None:
        """Let the server's health reflect the outcome at once."""
        self._server.pool.health.update(self._server, self._clock.monotonic())


def _has_rank_everywhere(engine: Engine) -> bool:
    """Return whether any server would accept an engine's rank, which a retry keeps. The others answer 400."""
    if not engine.rank:
        return True
    pool = engine.pool
    return all(
        len(server.engines) > engine.rank for each in (pool, *pool.neighbours) for server in each.health.serving()
    )


def failure_of(status: int) -> Failure:
    """Classify an HTTP error status."""
    if status in REFUSAL_STATUSES:
        return Failure.REFUSED
    return Failure.SERVER_ERROR if status >= http_status.INTERNAL_SERVER_ERROR else Failure.CLIENT_ERROR
