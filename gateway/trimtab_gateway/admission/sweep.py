"""Which engines a round searches for room, so that it costs the same on any fleet. This module does no I/O."""

from collections.abc import Sequence

from trimtab_gateway.pool.pool import Pool
from trimtab_gateway.pool.server import Engine

WINDOW_ENGINES = 32
"""The engines that one search visits in turn. With fewer, room that no event announces stays unused for longer."""


class Sweep:
    """A window that moves over one service's engines. A small fleet fits into it."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self._position = 0
        self._announced: dict[Engine, None] = {}
        self._revisited: Sequence[Engine] = ()

    @property
    def is_partial(self) -> bool:
        """Whether the window leaves out some engines."""
        return len(self._pool.engines) > WINDOW_ENGINES

    def engines(self) -> Sequence[Engine]:
        """Return the engines in the window, with those that have recently finished some work."""
        engines = self._pool.health.serving_engines()
        if len(engines) <= WINDOW_ENGINES:
            return engines
        start = self._position % len(engines)
        window = engines[start : start + WINDOW_ENGINES]
        window += engines[: WINDOW_ENGINES - len(window)]
        worst_tier = max(engine.server.tier for engine in window)
        current = (each for each in self._revisited if self._pool.members.engine(each.name) is each)
        return list(dict.fromkeys([*window, *(each for each in current if each.server.tier <= worst_tier)]))

    def announce(self, engine: Engine | None) -> None:
        """Have the next round visit an engine that has just finished a prefill or a request."""
        if engine is not None and self.is_partial and len(self._announced) < WINDOW_ENGINES:
            self._announced[engine] = None

    def start_round(self) -> None:
        """Move on, and add the engines that were announced since the last round."""
        self._revisited = list(self._announced)
        self._announced.clear()
        self.advance()

    def advance(self) -> None:
        """Move the window to the next engines."""
        self._position += WINDOW_ENGINES
