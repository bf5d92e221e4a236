"""The fleets, loads and incidents on which the load balancers are compared."""

from __future__ import annotations

from bench.routing.simulation import UNEQUAL, Scenario

EQUAL = (1.0,) * 10
LOADS = (0.6, 0.75, 0.9)
SINKHOLE_AT = 200.0

UNEQUAL_FLEET = {f"unequal, load {load:g}": Scenario(load=load) for load in LOADS}
MANY_CLIENTS = {
    f"200 clients, load {load:g}": Scenario(load=load, clients=200, seconds=260.0, warmup_seconds=80.0)
    for load in LOADS
}
SLOW_SCRAPES = {f"scrape 15 s, load {load:g}": Scenario(load=load, scrape=15.0) for load in LOADS}
SHORT_REQUESTS = {
    f"requests of 0.1 s, load {load:g}": Scenario(
        speeds=tuple(5.0 * s for s in UNEQUAL), load=load, seconds=260.0, warmup_seconds=80.0
    )
    for load in LOADS
}
EQUAL_FLEET = {
    f"equal, load {load:g}": Scenario(speeds=EQUAL, antagonists=False, load=load, seconds=300.0) for load in LOADS
}

OTHER_SCENARIOS = {
    "one client": Scenario(clients=1),
    "scrape 30 s": Scenario(scrape=30.0),
    "2 instances": Scenario(speeds=(1.0, 0.5), clients=5),
    "200 instances": Scenario(speeds=UNEQUAL * 20, seconds=60.0, warmup_seconds=30.0),
    "batching servers": Scenario(batching=True),
    "CPU over two windows": Scenario(long_cpu_window=True),
    "equal, CPU over two windows": Scenario(speeds=EQUAL, antagonists=False, long_cpu_window=True),
    "equal, scrape 15 s, CPU over two windows": Scenario(
        speeds=EQUAL, antagonists=False, long_cpu_window=True, scrape=15.0
    ),
    "heavy-tailed work": Scenario(heavy_tailed=True, load=0.6),
    "cold start of all": Scenario(warmup_seconds=0.0, seconds=120.0),
    "slow in the middle": Scenario(
        speeds=EQUAL, antagonists=False, load=0.7, events=((200.0, "slow", 5), (400.0, "usual", 5))
    ),
    "fails fast": Scenario(
        speeds=EQUAL, antagonists=False, load=0.6, events=((SINKHOLE_AT, "fail", 5), (400.0, "usual", 5))
    ),
    "no scrape for 60 s": Scenario(events=((240.0, "dark", 0), (300.0, "light", 0))),
    "no Redis for 60 s": Scenario(events=((240.0, "redis down", 0), (300.0, "redis up", 0))),
    "10 -> 20 -> 10": Scenario(
        speeds=UNEQUAL * 2,
        standby_servers=10,
        load=0.7,
        seconds=500.0,
        events=(
            *((200.0, "cold", i) for i in range(10, 20)),
            (230.0, "more", 0),
            (400.0, "less", 0),
            *((410.0, "go", i) for i in range(10, 20)),
        ),
    ),
}


def _scale_out(before: int, after: int, rate: float, grown: float) -> Scenario:
    """Build a load step on equal pods of 40 requests/s, with the default scrape interval, measured from the step."""
    quick = 5.0
    return Scenario(
        speeds=(quick,) * after,
        antagonists=False,
        standby_servers=after - before,
        load=rate / (before * 40.0),
        scrape=15.0,
        seconds=600.0,
        warmup_seconds=300.0,
        surge=(300.0, grown / rate),
        routing=(("slowAbove", "500ms"),),
    )


SCALE_OUT = {
    "2 -> 6 pods, 40 -> 150/s": _scale_out(2, 6, 40.0, 150.0),
    "4 -> 9 pods, 100 -> 250/s": _scale_out(4, 9, 100.0, 250.0),
    "6 -> 9 pods, 100 -> 260/s": _scale_out(6, 9, 100.0, 260.0),
}
