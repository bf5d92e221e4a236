"""A scene's requests, and what becomes of them."""

from itertools import count
from math import inf
from random import Random

from lab.simulations.limit.scenes import LimitScene
from lab.simulations.limit.servers import Request


class Ledger:
    """Draws the same requests under every limit. Bad input counts neither as lost nor as a failure.

    Attributes:
        on_time: the completions within `slo_seconds` of their arrival.
        lost: the dead letters, or the requests that a gateway did not serve.
        failed_attempts: those that a full server refused, or that timed out.
        server_seconds: like `total_seconds`, which includes the wait, a sum over the completions.
    """

    def __init__(self, scene: LimitScene) -> None:
        self.open: dict[int, Request] = {}
        self.completed = self.on_time = self.lost = self.failed_attempts = 0
        self.server_seconds = self.total_seconds = 0.0
        self.slo_seconds = scene.slo_seconds or inf
        self._scene = scene
        self._rng = Random(f"requests {scene.seed}")
        self._ids = count()

    def create(self, now: float) -> Request:
        """Draw the next request."""
        is_bad = self._rng.random() < self._scene.bad_share
        request = Request(next(self._ids), now, self._scene.draw_work_seconds(self._rng), is_bad)
        self.open[request.id] = request
        return request

    def complete(self, request: Request, now: float) -> None:
        """Count a success."""
        del self.open[request.id]
        self.completed += 1
        self.on_time += now - request.enqueued_at <= self.slo_seconds
        self.server_seconds += now - request.started_at
        self.total_seconds += now - request.enqueued_at

    def lose(self, request: Request) -> None:
        """Count a request that has ended without a result."""
        del self.open[request.id]
        self.lost += not request.is_bad
