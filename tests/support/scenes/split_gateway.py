"""A model of one gateway in front of a prefill pool and a decode pool.

Every request is split. It waits in one queue until both pools have room, which is judged from the servers' true state.
"""

from collections import Counter, deque

from lab.models.servers.profile import ServerProfile
from lab.models.servers.server import Request, Server
from lab.simulations.scaling.service import SYNC_SECONDS, Service
from trimtab_controller.model.snapshot import AdmissionCounters
from trimtab_gateway.prefill.link import MIN_TRANSFERS, PREFILL_QUEUE_SECONDS

STEP_SECONDS = 0.25
"""The resolution of the queue and of the transfers between the pools."""


class Pool(Service):
    """The servers of one role, and the gateway's counters for them."""

    def __init__(self, profile: ServerProfile, seed: int) -> None:
        super().__init__(profile, SYNC_SECONDS, seed)
        self.profile = profile
        self.totals: Counter[str] = Counter()

    def advance(self, at: float) -> None:
        """Process the servers' events up to this time."""
        for pod in (*self.ready, *self.terminated):
            if pod.server.next_event_at <= at:
                pod.server.advance_to(at)


class SplitGateway:
    """Both pools and their queue. It counts the requests whose first token meets the SLO as the client sees it.

    Args:
        has_admission: whether it protects the ITL, and refuses requests that have waited for the whole TTFT target.
    """

    def __init__(self, prefill: Pool, decode: Pool, *, has_admission: bool) -> None:
        self._prefill = prefill
        self._decode = decode
        self._has_admission = has_admission
        self._slo_seconds = decode.profile.ttft_slo_seconds
        self._waiting: deque[Request] = deque()
        self._full_pool = decode
        self._transfers: list[tuple[Request, Request, Server, Pool]] = []  # original, prefill, target, who held it
        self._starting: list[tuple[Request, Request, Request, Pool]] = []  # original, prefill, decoding, who held it
        self._incoming: Counter[Server] = Counter()
        self.on_time = 0

    def send(self, request: Request) -> None:
        """Queue a request."""
        self._decode.totals["arrived"] += 1
        self._waiting.append(request)

    def counters(self, pool: Pool) -> AdmissionCounters:
        """Return what the gateway would have written to Redis for a pool."""
        waiting = len(self._waiting) if pool is self._full_pool else 0
        in_flight = sum(pod.server.in_flight for pod in pool.ready)
        return AdmissionCounters(since=0.0, waiting=waiting, in_flight=in_flight, **pool.totals)

    def step(self, at: float) -> None:
        """Move each request on as far as it can go at this time."""
        self._prefill.advance(at)
        self._decode.advance(at)
        self._count_first_tokens()
        self._transfer(at)
        while self._has_admission and self._waiting and at - self._waiting[0].at > self._slo_seconds:
            self._waiting.popleft()
            self._full_pool.totals.update(refused=1, arrived=self._full_pool is self._prefill)
        while self._waiting and self._admit_next(at):
            self._waiting.popleft()

    def _admit_next(self, at: float) -> bool:
        targets = [pod.server for pod in self._decode.ready if self._can_decode(pod.server)]
        sources = [pod.server for pod in self._prefill.ready]
        turn = self._prefill.totals["admitted"] % len(sources)  # idle servers take turns
        source = min(sources[turn:] + sources[:turn], key=_prefill_seconds)
        if not targets or (source.in_flight >= MIN_TRANSFERS and _prefill_seconds(source) >= PREFILL_QUEUE_SECONDS):
            self._full_pool = self._prefill if targets else self._decode
            return False
        target = min(targets, key=lambda server: server.in_flight + self._incoming[server])
        request = self._waiting[0]
        prompt = Request(at, request.input_tokens, 1.0, 0.0, cached_tokens=request.cached_tokens)
        source.advance_to(at)
        source.submit(prompt)
        self._incoming[target] += 1
        self._transfers.append((request, prompt, target, self._full_pool))
        self._prefill.totals["arrived"] += 1
        self._prefill.totals["admitted"] += 1
        self._decode.totals["admitted"] += 1
        return True

    def _can_decode(self, server: Server) -> bool:
        profile = server.profile
        if self._has_admission and profile.step_seconds[server.batch_size] > profile.itl_slo_seconds:
            return False
        return not server.queue or len(server.queue) + self._incoming[server] < MIN_TRANSFERS

    def _transfer(self, at: float) -> None:
        for request, prompt, target, holder in self._transfers:
            if prompt.finished_at:
                decoding = Request(at, request.input_tokens, request.output_tokens, request.output_tokens)
                target.advance_to(at)
                target.submit(decoding)
                self._incoming[target] -= 1
                self._starting.append((request, prompt, decoding, holder))
        self._transfers = [transfer for transfer in self._transfers if not transfer[1].finished_at]

    def _count_first_tokens(self) -> None:
        for request, prompt, decoding, holder in self._starting:
            if not decoding.first_token_at:
                continue
            was_held = prompt.at - request.at > STEP_SECONDS
            if decoding.first_token_at - request.at <= self._slo_seconds:
                self.on_time += 1
                continue
            if self._has_admission and was_held and decoding.first_token_at - prompt.at <= self._slo_seconds:
                holder.totals["late"] += 1
        self._starting = [each for each in self._starting if not each[2].first_token_at]


def _prefill_seconds(server: Server) -> float:
    """Return the work of the prompts that a prefill server has not finished."""
    if server.prefilling is None:
        return 0.0
    tokens = sum(each.input_tokens - each.cached_tokens for each in (server.prefilling, *server.queue))
    return tokens * server.profile.prefill_seconds_per_token
