"""Stands in for Redis between one gateway and the controller. Reports and rankings pass through it as JSON."""

from collections import defaultdict
from dataclasses import replace

from lab.clock.loop import LoopClock
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.traffic_report import GATEWAY_PREFIX, KEY_TTL_SECONDS
from trimtab_controller.act.publish import _ranking_json
from trimtab_controller.model.plan import Publish
from trimtab_controller.model.problem import Problem
from trimtab_controller.model.snapshot import AdmissionCounters, Known, QueueView
from trimtab_controller.observe.redis import RedisView, _parse_published
from trimtab_controller.observe.traffic import parse_traffic
from trimtab_gateway.reporting.reporter import GRACE_SECONDS
from trimtab_gateway.services.service import Service


class Store:
    """One policy's keys."""

    def __init__(self, policy: LoadPolicy, service: Service) -> None:
        self._policy = policy
        self._service = service
        self._clock = LoopClock()
        self._since = self._clock.time()
        self._totals = defaultdict[str, float](float, since=1000 * self._since)
        self._seq = 0
        self._ranking = ""
        self._view = RedisView(Known(None))
        if policy.spec.concurrency is not None:
            self._view = replace(self._view, queue=Known(QueueView(0, 0)))
        service.hold_queue.meter.is_enabled = True

    def publish(self, publish: Publish) -> None:
        """Store a ranking, and pass it to the gateway."""
        key = self._policy.key
        now = self._clock.time()
        self._seq += 1
        self._ranking = _ranking_json(key, publish, self._seq, now) or self._ranking
        fence = ("0", str(self._seq), "", "")
        self._view = replace(
            self._view, published=_parse_published(key, self._ranking, publish.limit, fence, problems=[])
        )
        self._service.pool.state._ranking_cache.offer(self._ranking or None, now)  # noqa: SLF001 - as its session would

    def read(self, *_: object, **__: object) -> tuple[dict[str, RedisView], list[Problem]]:
        """Have the gateway report now, and return what `read_redis` would."""
        traffic, activity = parse_traffic(self._take_report(), 1000 * KEY_TTL_SECONDS, ())
        view = replace(self._view, traffic=Known(traffic), activity=activity)
        if self._policy.spec.queues_at_gateways:
            queue = self._service.hold_queue
            gauges = {"waiting": queue.waiting_for_servers, "in_flight": round(self._service.pool.state.own_in_flight)}
            view = replace(view, admission=Known(AdmissionCounters(self._since, **queue.counters.totals(), **gauges)))
        return {self._policy.key: view}, []

    def _take_report(self) -> dict[str, str]:
        """Return the hash as `report.lua` leaves it."""
        now = self._clock.time()
        report, counts = self._service.hold_queue.meter.take_report(self._clock.monotonic())
        for name, count in counts.items():
            self._totals[name] += count
        row = f"{1000 * (now + GRACE_SECONDS):.0f} {report.to_json()}"
        totals = {name: str(total) for name, total in self._totals.items()}
        return totals | {"at": str(1000 * now), f"{GATEWAY_PREFIX}0": row}
