"""Draws the scenes in which a server drains, vanishes, or stops behind a tunnel.

The gateway's timers are exact here, because its promises are in seconds. Small fleets and short runs keep that cheap.
"""

from dataclasses import replace
from random import Random
from typing import Any

from lab.simulations.gateway.generator import SLOTS_BY_KIND, draw_calls
from lab.simulations.gateway.invariants import RETURN_SECONDS
from lab.simulations.gateway.scenes import DEPARTURES, Scene

KINDS = ("queue", "queue", "queue", "refuse", "batch", "share", "task", "llm", "llm", "llm")
FLEET_SIZES = (2, 2, 2, 3, 4)
SLOTS = (1, 1, 2)
ABSENCE_SECONDS = (8.0, 25.0, 25.0, 50.0, 50.0, 150.0)
DEAD_PEER_SECONDS = (60.0, 75.0, 980.0)
"""By keepalive, by the longest that `serve` allows, and by the retransmissions of a Linux that it cannot configure."""
FULL_LOAD_RPS = 1.5
"""What the servers without an event can serve together, which sets the length of a request."""
LIGHT_LOAD = 0.1
"""Beside a backlog, this leaves gaps between the requests in which it shows that the jobs have stopped."""
OBSERVED_SECONDS = RETURN_SECONDS + 30
"""How long the traffic at least goes on after the last departure or return."""
REQUESTS_STEP = 10
FEATURE_PROBABILITY = 0.12


def draw_departure_scene(seed: int, *, is_shared: bool = False) -> Scene:
    """Draw a small fleet with one or two departures, behind one gateway or behind two that share a Redis."""
    random = Random(f"departures {seed}")
    kind = random.choice(KINDS)
    servers = random.choice(FLEET_SIZES)
    slots = min(SLOTS_BY_KIND[kind]) if kind in SLOTS_BY_KIND else random.choice(SLOTS)
    event_count = 2 if servers > 2 and random.random() < 0.4 else 1
    events = random.sample(DEPARTURES, event_count)
    has_jobs = kind != "task" and random.random() < 0.4
    if has_jobs and events == ["error_page_at"] and random.random() < 0.3:
        servers = 1
    scene = Scene(
        seed,
        REQUESTS_STEP,
        work_seconds=round(max(servers - event_count, 1) * slots / FULL_LOAD_RPS, 2),
        load=LIGHT_LOAD if has_jobs and random.random() < 0.5 else round(random.uniform(0.5, 0.9), 2),
        servers=servers,
        slots=slots,
        kind=kind,
        sigma=random.choice((0.0, 0.3, 0.8)),
        stream=kind == "llm" and random.random() < 0.7,
        has_jobs=has_jobs,
        states_slots=kind != "llm" and random.random() < 0.7,
        **_draw_departures(events, random),
        **_draw_features(kind, random),
    )
    while _measure_observed_seconds(scene) < OBSERVED_SECONDS:
        scene = replace(scene, requests=scene.requests + REQUESTS_STEP)
    return replace(scene, has_redis=True, gateways=2) if is_shared else scene


def _draw_departures(events: list[str], random: Random) -> dict[str, Any]:
    fields: dict[str, Any] = {event: round(random.uniform(0.1, 0.25), 2) for event in events}
    if "error_page_at" in events or random.random() < 0.4:
        fields["absence_seconds"] = random.choice(ABSENCE_SECONDS)
    if "error_page_at" in events:
        fields["error_page_status"] = random.choice((404, 404, 502))
        fields["starts_with_error_page"] = random.random() < 0.4
    if "vanish_at" in events:
        fields["dead_peer_seconds"] = random.choice(DEAD_PEER_SECONDS)
    return fields


def _draw_features(kind: str, random: Random) -> dict[str, Any]:
    values: dict[str, Any] = {"stops_on_disconnect": True, "has_polls": True, "burst_size": 4, "retries": 2}
    values["patience"] = round(random.uniform(5, 20))
    if kind != "task":
        values["slo"] = round(random.uniform(4, 20))
    if kind == "refuse":
        values["refusal_status"] = 429
    return {name: value for name, value in values.items() if random.random() < FEATURE_PROBABILITY}


def _measure_observed_seconds(scene: Scene) -> float:
    """Return the time from the last planned departure or return to the last request."""
    calls = draw_calls(scene)
    last_share: float = max(getattr(scene, event) for event in DEPARTURES)
    return calls[-1].at_seconds - calls[int(last_share * scene.requests)].at_seconds - scene.absence_seconds
