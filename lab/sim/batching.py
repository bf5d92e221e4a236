"""A simulated LLM server that schedules prefills at step boundaries, several at a time."""

from __future__ import annotations

from dataclasses import replace
from math import ceil, floor
from typing import Any

from lab.sim.metrics import ServerMetrics
from lab.sim.server import PREFILL_CHUNK_TOKENS, Request, Server


class PrefillBatchingServer(Server):
    """A server that starts prompts only between two steps, and prefills as many together as fit into one chunk.

    `Server` starts a prompt at once and prefills one at a time. That is close enough for long prompts, but with short
    ones it hides what is lost by sending a server one prompt at a time. The arguments are those of `Server`.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._also_prefilling: list[Request] = []

    @property
    def in_flight(self) -> int:
        """The number of requests that are running, being prefilled or waiting."""
        return super().in_flight + len(self._also_prefilling)

    def scrape(self) -> ServerMetrics:
        """Return the metrics at the server's current time."""
        metrics = super().scrape()
        return replace(metrics, running=metrics.running + len(self._also_prefilling))

    def _next_event(self) -> tuple[float, float]:
        """Also stop at the end of the current step, if a request waits for it."""
        event_step, step_seconds = super()._next_event()
        if self.queue and self.prefilling is None:
            event_step = min(event_step, floor(self._step) + 1.0)
        return event_step, step_seconds

    def _start_prefill(self) -> None:
        """At a step boundary, start the next prompt and those after it that fit into the same step."""
        is_within_step = bool(self.batch) and not self._step.is_integer()
        if self.prefilling is not None or is_within_step:
            return
        super()._start_prefill()
        while self._join_prefill():
            pass
        self._prefill_end_step = float(ceil(self._prefill_end_step))

    def _join_prefill(self) -> bool:
        """Add the next waiting request to the prefill that has just started, and return whether it fitted."""
        previous = self.prefilling
        if previous is None or not self.queue:
            return False
        prompts = [*self._also_prefilling, previous, self.queue[0]]
        fits_chunk = sum(request.input_tokens for request in prompts) <= PREFILL_CHUNK_TOKENS
        fits_batch = len(self.batch) + len(prompts) <= self.profile.max_batch_size
        fits_cache = self.kv_cache_used + self.queue[0].input_tokens <= self.profile.kv_cache_tokens
        if not (fits_chunk and fits_batch and fits_cache):
            return False
        previous_seconds = self._prefill_seconds_per_step
        self._also_prefilling.append(previous)
        self.prefilling = None
        super()._start_prefill()
        self._prefill_seconds_per_step += previous_seconds
        return True

    def _finish_prefill(self, request: Request, at: float) -> None:
        """Move all requests that were prefilled together into the batch."""
        for prefilled in (*self._also_prefilling, request):
            super()._finish_prefill(prefilled, at)
        self._also_prefilling.clear()
