"""A simulated LLM engine that caches as llama.cpp and Ollama do: each slot holds its own copy of a prompt."""

from collections.abc import Sequence
from itertools import takewhile
from operator import eq

from lab.models.engine.engine import Engine, _round_to_pages, _Sequence
from lab.models.engine.engine_profile import EngineProfile


class SlotEngine(Engine):
    """An engine whose requests reuse only prompts that no running request holds.

    Its slots share the profile's `kv_cache_tokens`, and an overflow fails all running requests.

    Attributes:
        saves_prompts: whether a prompt stays cached when another one takes its slot, as in llama.cpp's host memory.
        failed: the requests that an overflow has ended. They report their last token at that time.
    """

    def __init__(self, profile: EngineProfile, *, speed: float = 1.0) -> None:
        super().__init__(profile, speed=speed)
        self.saves_prompts = True
        self.failed = 0
        self._idle_prompts: list[Sequence[int]] = []

    def _start_next(self) -> _Sequence | None:
        """Start the first waiting request if there is a slot, whether or not it fits into the context."""
        if not self._waiting or len(self._running) >= self.profile.slots:
            return None
        sequence = self._waiting.popleft()
        request = sequence.request
        self._running[request] = sequence
        self._prefilling.append(sequence)
        request.cached_tokens = self._take_idle_prompt(request.blocks) * self.profile.block_tokens
        sequence.computed_tokens = min(request.cached_tokens, sequence.context_tokens - 1)
        self._unshared_tokens += _round_to_pages(sequence.context_tokens + 1)
        return sequence

    def _take_idle_prompt(self, blocks: Sequence[int]) -> int:
        """Continue from the most similar idle prompt, and return the blocks that it has in common with this one."""
        if not self._idle_prompts:
            return 0
        matches: list[int] = [
            sum(takewhile(bool, map(eq, blocks, prompt, strict=False))) for prompt in self._idle_prompts
        ]
        best = matches.index(max(matches))
        loses_most = 2 * matches[best] < len(self._idle_prompts[best])
        if not (self.saves_prompts and loses_most):
            del self._idle_prompts[best]
        return matches[best]

    def _pin_blocks(self, sequence: _Sequence, tokens: int) -> None:
        """Share nothing with other requests."""

    def _preempt_newest(self, now: float) -> None:
        """Fail all running requests, and drop their prompts."""
        for request, sequence in list(self._running.items()):
            self._interrupt(sequence)
            self._idle_prompts.pop()
            self.failed += 1
            request.finished_at = now
            request.on_tokens(request.output_tokens)

    def _release(self, sequence: _Sequence) -> None:
        super()._release(sequence)
        self._idle_prompts.append(sequence.request.blocks)
