"""Slows the gateway's polling in scenes with long requests, where it would take nearly all of the CPU time."""

from pkgutil import resolve_name

from lab.simulations.gateway.scenes import Scene

PROBE_INTERVAL = "trimtab_gateway.pool.watcher.INTERVAL_SECONDS"
FILE_INTERVAL = "trimtab_gateway.standalone.listed_services.REREAD_SECONDS"
MIN_INTERVALS = {
    "trimtab_gateway.admission.exchange.RECHECK_SECONDS": 0.25,
    "trimtab_gateway.admission.exchange.RENEW_SECONDS": 1.0,
    "trimtab_gateway.server.POLL_SECONDS": 2.0,
    "trimtab_gateway.pool.poller.TICK_SECONDS": 0.1,
    "trimtab_gateway.pool.upkeep.REFRESH_SECONDS": 0.25,
    "trimtab_gateway.pool.upkeep.ACTIVE_SECONDS": 2.0,
    PROBE_INTERVAL: 0.25,
    FILE_INTERVAL: 100.0,
}
"""In mean requests."""


def scale_timers(scene: Scene) -> dict[str, object]:
    """Return the replacement for each of the gateway's intervals, by its dotted name."""
    intervals = {name: max(resolve_name(name), share * scene.work_seconds) for name, share in MIN_INTERVALS.items()}
    if scene.join_at or scene.leave_at:  # two reads must agree, whereas the baseline knows at once
        intervals[FILE_INTERVAL] = scene.work_seconds / 2
    connect_factor = max(scene.work_seconds / intervals[PROBE_INTERVAL], 1.0)
    return intervals | {"trimtab_gateway.pool.identify.Inspection.interval_factor": connect_factor}
