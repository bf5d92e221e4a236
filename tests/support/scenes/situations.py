"""Scenes that mislead the autoscaler's estimate of the capacity."""

from dataclasses import replace

from lab.simulations.scaling.profiles import CACHE_BOUND, WORK_UNITS, job_server
from lab.simulations.scaling.scene import HOUR, Load, Mix, Scene, ramp, tick_times

RELAXED_ITL = replace(CACHE_BOUND, itl_slo_seconds=0.25)
"""A server whose ITL target allows for a full prefill chunk in a step."""


def steady(rps: float, mix: Mix, hours: float) -> list[Load]:
    """Return the ticks of a constant load."""
    return [Load(rps, mix) for _ in tick_times(hours * HOUR)]


def stuck_in_overload() -> Scene:
    """Replace chats with summaries at the same rate, which is more work but fewer output tokens."""
    loads = steady(20.0, Mix(600.0, 300.0), 2.0) + steady(20.0, Mix(4000.0, 60.0), 3.0)
    return Scene(replace(RELAXED_ITL, queue_timeout_seconds=60.0), loads, initial_replicas=6)


def long_answers() -> Scene:
    """Serve answers of two minutes, so that each replica's quantiles rest on a few requests."""
    return Scene(CACHE_BOUND, steady(0.4, Mix(1000.0, 6000.0), 6.0), initial_replicas=12, startup_seconds=600.0)


def prompts_grow() -> Scene:
    """Lengthen the prompts fivefold within an hour, while a replica takes ten minutes to start."""
    loads = [Load(20.0, Mix(600.0 + 2400.0 * ramp(at, 2.0 * HOUR, HOUR), 200.0)) for at in tick_times(4.0 * HOUR)]
    return Scene(RELAXED_ITL, loads, initial_replicas=6, startup_seconds=600.0)


def unreachable_slo() -> Scene:
    """Send prompts of which over 5 % miss the TTFT target even on an idle replica."""
    profile = replace(RELAXED_ITL, kv_cache_tokens=400_000.0)
    return Scene(profile, steady(2.0, Mix(10_000.0, 300.0), 12.0), initial_replicas=5)


def minute_long_jobs() -> Scene:
    """Run jobs that take as long as the rate window, so that each replica's rate is mostly noise."""
    return Scene(job_server(60.0, 180.0), steady(0.1, Mix(0.0, WORK_UNITS), 8.0), initial_replicas=9, min_replicas=2)


def hourly_job() -> Scene:
    """Triple the load for six minutes of every hour."""
    mix = Mix(1150.0, 210.0)
    hour = steady(10.0, mix, 0.5) + steady(30.0, mix, 0.1) + steady(10.0, mix, 0.4)
    return Scene(CACHE_BOUND, 10 * hour, initial_replicas=4)


SITUATIONS = {
    make.__name__.replace("_", "-"): make()
    for make in (stuck_in_overload, long_answers, prompts_grow, unreachable_slo, minute_long_jobs, hourly_job)
}
