"""Everything that the limit acts on: the arrivals, the workers or the gateway, and the servers."""

from random import Random
from typing import NamedTuple

from lab.simulations.limit.gateway import Gateway
from lab.simulations.limit.ledger import Ledger
from lab.simulations.limit.scenes import LimitScene
from lab.simulations.limit.servers import Call, Pool, Request
from lab.simulations.limit.timeline import Timeline
from lab.simulations.limit.workers import Workers

TICK_SECONDS = 15.0


class Step(NamedTuple):
    """The limit and the ready servers from a time on."""

    at: float
    limit: int
    servers: int


class Fleet:
    """A scene in progress. Set `client.limit` between calls of `run`.

    Attributes:
        needless_raises: how often the limit rose to a new height, although the one before was never reached.
    """

    def __init__(self, scene: LimitScene) -> None:
        self.scene = scene
        self.timeline = Timeline()
        self.pool = Pool(scene, self.timeline)
        self.ledger = Ledger(scene)
        client_type = Gateway if scene.client == "gateway" else Workers
        self.client: Gateway | Workers = client_type(scene, self.timeline, self.pool, self.ledger)
        self.steps: list[Step] = []
        self.replica_seconds = 0.0
        self.needless_raises = 0
        if scene.rps:
            self.timeline.call_later(0.0, self._arrive, Random(f"arrivals {scene.seed}"))
        if scene.direct_rps:
            self.timeline.call_later(0.0, self._send_directly, Random(f"direct {scene.seed}"))

    @property
    def is_done(self) -> bool:
        """Whether the scene's time is over."""
        return self.timeline.now >= self.scene.seconds

    @property
    def served(self) -> list[Call]:
        """The calls that the servers have run to their end."""
        return [call for server in self.pool.servers for call in server.responses if not call.was_refused]

    def run(self, seconds: float) -> None:
        """Let time pass under the current limit."""
        step = Step(self.timeline.now, self.client.limit, len(self.pool.ready))
        if not self.steps or self.steps[-1][1:] != step[1:]:
            self._begin_step(step)
        self.replica_seconds += self.pool.replicas * seconds
        self.client.dispatch()
        end = self.timeline.now + seconds
        self.timeline.run_until(end)
        if not self.scene.max_replicas and end % TICK_SECONDS == 0.0:
            self.pool.scale(self.scene.servers_at(end))

    def _begin_step(self, step: Step) -> None:
        if self.steps and self.steps[-1].servers == step.servers:
            highest = max(self.scene.per_instance, *(each.limit / each.servers for each in self.steps))
            self.needless_raises += step.limit / step.servers > highest and not self.client.has_reached_limit
            self.client.has_reached_limit = False
        self.steps.append(step)

    def _arrive(self, rng: Random) -> None:
        now = self.timeline.now
        if rng.random() < self.scene.load_share_at(now):
            self.client.submit(self.ledger.create(now))
        self.timeline.call_later(rng.expovariate(self.scene.rps), self._arrive, rng)

    def _send_directly(self, rng: Random) -> None:
        now = self.timeline.now
        request = Request(-1, now, self.scene.direct_size * self.scene.draw_work_seconds(rng))
        self.pool.pick(self.pool.ready).accept(Call(request, now, lambda _: None))
        self.timeline.call_later(rng.expovariate(self.scene.direct_rps), self._send_directly, rng)


def hold_limit(scene: LimitScene, per_instance: float) -> Fleet:
    """Play a scene without a controller, with a fixed limit for each ready server."""
    fleet = Fleet(scene)
    while not fleet.is_done:
        limit = max(round(per_instance * len(fleet.pool.ready)), scene.min_limit)
        fleet.client.limit = min(limit, scene.max_limit or limit)
        fleet.run(TICK_SECONDS)
    return fleet
