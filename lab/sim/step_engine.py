"""A second model of an LLM engine, which is fast at prefill and plans whole steps as vLLM does on a large GPU.

`server.py` prefills one prompt at a time. This engine packs the running requests and as many prompt tokens as fit
into each step, so a queue of prompts makes every step long. It has no prefix cache.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

CallLater = Callable[[float, Callable[[], None]], object]
"""Schedules a function after a delay in seconds."""


@dataclass(frozen=True, slots=True)
class StepProfile:
    """The duration of a step. The defaults are estimates for an 8B model in BF16 on an H100.

    Args:
        weights_seconds: reading the weights, which bounds a step with few tokens.
        token_seconds: computing one token, which bounds a step with many.
        context_token_seconds: reading one token's KV cache.
        max_step_tokens: vLLM's `--max-num-batched-tokens`.
        plans_ahead: whether a step is planned while the one before it runs, as with vLLM's asynchronous scheduling.
    """

    overhead_seconds: float = 0.001
    weights_seconds: float = 0.006
    token_seconds: float = 25e-6
    context_token_seconds: float = 44e-9
    max_step_tokens: int = 8192
    plans_ahead: bool = True


@dataclass(slots=True, eq=False)
class Sequence:
    """One request in an engine.

    Args:
        on_token: called with the number of tokens generated so far, at the end of each step that adds one.
        reported_tokens: the numbers for which `on_token` is called, which saves the calls for all others.
    """

    input_tokens: int
    output_tokens: int
    on_token: Callable[[int], None]
    reported_tokens: frozenset[int]
    prefilled_tokens: int = 0
    generated_tokens: int = 0


_Step = tuple[float, list[tuple[Sequence, int]]]
"""A step's duration, and the tokens to report at its end."""


class StepEngine:
    """Continuous batching with chunked prefill, first come first served."""

    def __init__(self, profile: StepProfile, call_later: CallLater) -> None:
        self._profile = profile
        self._call_later = call_later
        self._waiting: deque[Sequence] = deque()
        self._running: list[Sequence] = []
        self._is_busy = False

    @property
    def load(self) -> int:
        """The score by which vLLM chooses between data-parallel ranks."""
        return 4 * len(self._waiting) + len(self._running)

    def submit(self, sequence: Sequence) -> None:
        """Queue a request."""
        self._waiting.append(sequence)
        if not self._is_busy:
            self._run(None)

    def _run(self, planned: _Step | None) -> None:
        """Start the next step, if there is any work."""
        step = planned or self._plan()
        self._is_busy = step is not None
        if step is None:
            return
        seconds, tokens = step
        next_step = self._plan() if self._profile.plans_ahead else None

        def finish() -> None:
            """Report the step's tokens, and go on."""
            for sequence, count in tokens:
                sequence.on_token(count)
            self._run(next_step)

        self._call_later(seconds, finish)

    def _plan(self) -> _Step | None:
        """Give each running request a token, and fill the rest of the step with prompts."""
        profile = self._profile
        self._running = [each for each in self._running if each.generated_tokens < each.output_tokens]
        step_tokens = len(self._running)
        context_tokens = sum(each.input_tokens + each.generated_tokens for each in self._running)
        while self._waiting and step_tokens < profile.max_step_tokens:
            first = self._waiting[0]
            chunk = min(first.input_tokens - first.prefilled_tokens, profile.max_step_tokens - step_tokens)
            first.prefilled_tokens += chunk
            step_tokens += chunk
            if first.prefilled_tokens == first.input_tokens:
                self._running.append(self._waiting.popleft())
        if not step_tokens:
            return None
        tokens = []
        for sequence in self._running:
            sequence.generated_tokens += 1
            if sequence.generated_tokens in sequence.reported_tokens:
                tokens.append((sequence, sequence.generated_tokens))
        compute_seconds = max(profile.weights_seconds, profile.token_seconds * step_tokens)
        return profile.overhead_seconds + compute_seconds + profile.context_token_seconds * context_tokens, tokens
