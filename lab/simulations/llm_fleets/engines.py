"""Simulated engines on the gateways' virtual clock."""

from collections.abc import Mapping, Sequence
from functools import partial
from math import inf

from lab.models.engine.engine import Engine, Request
from lab.models.engine.engine_profile import EngineProfile
from lab.simulations.llm_fleets.gateways import Timeline
from trimtab_gateway.engines.reading import EngineReading, Reading


class TimedEngine(Engine):
    """An engine that advances with a timeline. A request's callback runs as a timer, so it may submit others."""

    def __init__(self, profile: EngineProfile, timeline: Timeline, speed: float = 1.0) -> None:
        super().__init__(profile, speed=speed)
        self._timeline = timeline
        self._wake_at = inf

    def submit(self, request: Request) -> None:
        on_tokens = request.on_tokens
        request.on_tokens = lambda tokens: self._timeline.call_later(0.0, partial(on_tokens, tokens))
        self.advance_to(self._timeline.monotonic())
        super().submit(request)
        self._set_timer()

    def cancel(self, request: Request) -> None:
        self.advance_to(self._timeline.monotonic())
        super().cancel(request)
        self._set_timer()

    def read(self) -> EngineReading:
        """Return what vLLM's metrics would show now. They do not include the slots."""
        self.advance_to(self._timeline.monotonic())
        self._set_timer()
        return EngineReading(
            **self.gauges._asdict(),
            itl_count=self.itl_count,
            itl_seconds=self.itl_seconds_sum,
            prefill_tokens=self.prefill_tokens,
            prefill_seconds=self.prefill_seconds_sum,
        )

    def _set_timer(self) -> None:
        if (at := self.predict_next_event()) < self._wake_at:
            self._wake_at = at
            self._timeline.call_later(max(at - self._timeline.monotonic(), 0.0), partial(self._wake, at))

    def _wake(self, scheduled_at: float) -> None:
        if scheduled_at == self._wake_at:
            self._wake_at = inf
            self.advance_to(scheduled_at)
            self._set_timer()


def read_server(engines: Mapping[str, Sequence[TimedEngine]], address: str) -> Reading:
    """Return the reading of the ranks at an address."""
    return Reading([engine.read() for engine in engines[address]])
