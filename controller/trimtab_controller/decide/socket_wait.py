"""Measure how long requests wait in a server's socket, before its own timer starts.

A model that blocks the event loop, or a server whose workers are all busy, reports the same latency at any load.
Prometheus' scrape stands in the same queue as the requests, so its duration is a sample of their wait.
"""

from collections.abc import Collection, Sequence
from dataclasses import replace
from math import inf

from trimtab._project import DOCS
from trimtab_common.policy.presets import load_preset
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.policy.scrape_defaults import SCRAPES_PER_WINDOW
from trimtab_common.signals import Signal
from trimtab_controller.decide.instances import Member
from trimtab_controller.model.capacity_state import ScrapeState
from trimtab_controller.model.snapshot import Instance

MANUAL = f"{DOCS}/signals.md#metrics-under-load"
MIN_IN_FLIGHT = 0.3
"""A server with fewer requests in flight hardly has a queue, so a slow scrape of it has another cause."""
PAGE_VARIATION = 5.0
"""A metrics page may take this multiple of its fastest time. Lower takes a slow page's jitter for a wait."""
WHOLE_NUMBER_TOLERANCE = 0.1
"""How far from its number of workers a saturated server's mean in flight may be, since rates are estimates."""
LONG_WAIT_SECONDS = 2.0
"""A scrape that waits this long is late, even if a request takes longer. It must be below the scrape timeout."""
BLOCKING_MEMORY_SECONDS = 3600.0
"""How long after a late scrape a timeout counts as a wait. Longer takes more network faults for an overload."""


def with_socket_waits(fleet: tuple[Member, ...], state: ScrapeState, now: float) -> tuple[Member, ...]:
    """Return the fleet with the wait of each server's scrapes."""
    if all(_scrape_signal(member, Signal.SCRAPE_WAIT) is None for member in fleet):
        return fleet
    usual_page_seconds = _usual_page_seconds(fleet) or state.page_seconds
    measured = tuple(_with_wait(member, usual_page_seconds) for member in fleet)
    if is_known_to_block(state, now) or any(map(_has_answered_late, measured)):
        return measured
    # A timeout alone may be the network's fault.
    return tuple(after if _has_no_timeout(after) else before for before, after in zip(fleet, measured, strict=True))


def track_scrapes(state: ScrapeState, serving: Sequence[Member], now: float) -> ScrapeState:
    """Return the state with this tick's late scrapes, and the time of the metrics page."""
    if any(map(_has_answered_late, serving)):
        state = replace(state, late_at=now)
    page_seconds = _usual_page_seconds(serving)
    return replace(state, page_seconds=page_seconds) if 0.0 < page_seconds < (state.page_seconds or inf) else state


def untimed_wait(member: Member) -> float:
    """Return how much longer a server's scrapes wait than its requests take by its own timer.

    A server that times its own queue has none, however long that queue is.
    """
    return max(member.facts.socket_wait - (member.facts.quantile or inf), 0.0)


def untimed_fleet_wait(members: Sequence[Member], quantile: float) -> float:
    """Return a quantile of the servers' untimed waits, each of which is about the highest of a window's scrapes."""
    if not any(member.facts.socket_wait for member in members):
        return 0.0
    waits = sorted(untimed_wait(member) for member in members if member.facts.quantile is not None) or [0.0]
    rank, share = divmod(float(quantile**SCRAPES_PER_WINDOW) * (len(waits) - 1), 1.0)
    low = waits[int(rank)]
    high = waits[min(int(rank) + 1, len(waits) - 1)]
    return low + share * (high - low)


def is_known_to_block(state: ScrapeState, now: float) -> bool:
    """Return whether a server has recently answered a scrape late."""
    return state.late_at is not None and now - state.late_at < BLOCKING_MEMORY_SECONDS


def is_silent(member: Member) -> bool:
    """Return whether a member's scrapes time out."""
    return member.seen is not None and times_out(member.seen)


def times_out(instance: Instance) -> bool:
    """Return whether half of a server's recent scrapes have timed out. A refused connection fails at once."""
    success = instance.optional_signals.get(Signal.SCRAPE_SUCCESS)
    seconds = instance.optional_signals.get(Signal.SCRAPE_WAIT, 0.0)
    return success is not None and success <= 0.5 and seconds > LONG_WAIT_SECONDS


def warn_scrape_timeouts(policy: LoadPolicy, instances: Collection[Instance]) -> str | None:
    """Return a warning if half of the servers' scrapes time out, and their preset has a page that needs no thread.

    A silent server does not show whether its threads or its event loop are busy, so each remedy states its condition.
    """
    preset = policy.spec.signals.preset
    async_page = "" if preset is None else load_preset(preset).async_page
    running = [instance for instance in instances if not instance.terminating]
    silent = sum(map(times_out, running))
    if not async_page or not silent or 2 * silent < len(running):
        return None
    return (
        "scrapes time out, so the servers' load is unknown. Unless the network is at fault, /metrics waits behind "
        f"requests ({MANUAL}). The gateway sees the arrivals itself, if you send the requests through it. "
        "If an `async def` handler blocks the event loop, no endpoint can answer: make it a `def` handler first. "
        f"With `def` handlers, /metrics must not wait for one of their threads, so {async_page}"
    )


def has_answered(member: Member) -> bool:
    """Return whether any recent scrape of a server has succeeded."""
    return bool(_scrape_signal(member, Signal.SCRAPE_SUCCESS))


def _has_answered_late(member: Member) -> bool:
    """Return whether a server's recent scrapes have all succeeded, but one has waited longer than a request takes."""
    tolerated_seconds = min(member.facts.quantile or inf, LONG_WAIT_SECONDS)
    return member.facts.socket_wait > tolerated_seconds and _has_no_timeout(member)


def _usual_page_seconds(members: Sequence[Member]) -> float:
    """Return how long the metrics page takes; 0 if that is unknown. Even a saturated server's fastest scrape waits."""
    baselines = ((member, _scrape_signal(member, Signal.SCRAPE_BASELINE)) for member in members)
    return max((seconds for member, seconds in baselines if seconds and not _is_saturated(member)), default=0.0)


def _with_wait(member: Member, usual_page_seconds: float) -> Member:
    """Return a member with the time that its scrapes take beyond their page, unless it is nearly idle."""
    duration = _scrape_signal(member, Signal.SCRAPE_WAIT)
    in_flight = member.facts.backlog
    if duration is None or (in_flight is not None and in_flight < MIN_IN_FLIGHT):
        return member
    page_seconds = _scrape_signal(member, Signal.SCRAPE_BASELINE)
    if page_seconds is None or _is_saturated(member) or _scrape_signal(member, Signal.SCRAPE_SUCCESS) == 0.0:
        page_seconds = min(page_seconds or inf, usual_page_seconds)
    wait_seconds = duration - PAGE_VARIATION * page_seconds
    return member._replace(facts=replace(member.facts, socket_wait=wait_seconds)) if wait_seconds > 0.0 else member


def _is_saturated(member: Member) -> bool:
    """Return whether a server's mean in flight is a whole number, as when all its workers are always busy."""
    in_flight = member.facts.backlog or 0.0
    workers = round(in_flight)
    return bool(member.facts.rate) and workers >= 1 and abs(in_flight - workers) <= WHOLE_NUMBER_TOLERANCE


def _has_no_timeout(member: Member) -> bool:
    return _scrape_signal(member, Signal.SCRAPE_SUCCESS) == 1.0


def _scrape_signal(member: Member, signal: Signal) -> float | None:
    return None if member.seen is None else member.seen.optional_signals.get(signal)
