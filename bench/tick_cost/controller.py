"""A controller that runs one tick for each Unix time on its standard input, and answers with the cost as JSON.

It has a process of its own, so that its CPU time includes all its threads and nothing else.
"""

import json
import re
import sys
import time
from pathlib import Path

from lab.no_skew import NO_SKEW
from trimtab._clock import Clock
from trimtab_common.logs import configure
from trimtab_common.settings import Settings, Url
from trimtab_controller import app
from trimtab_controller.model.outcome import Result
from trimtab_controller.model.sample import Fresh
from trimtab_controller.model.snapshot import NotAsked, known
from trimtab_controller.model.tick import PolicyTick

TIMEOUT_SECONDS = 60.0


class SteppedClock(Clock):
    """A clock that stands still during a tick, so that a busy machine cannot make the controller skip policies."""

    at = 0.0

    def time(self) -> float:
        return self.at

    def monotonic(self) -> float:
        return self.at


def peak_memory_mib() -> float:
    """Return this process's highest resident memory. `getrusage` would include that of its parent."""
    return int(re.search(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[1]) / 1024


def main(policies: str, prometheus_url: str, redis_url: str, kubeconfig: str) -> None:
    settings = Settings(
        policies=policies,
        prometheus_url=Url(prometheus_url),
        prometheus_timeout_seconds=TIMEOUT_SECONDS,
        redis_url=Url(redis_url),
        redis_timeout_seconds=TIMEOUT_SECONDS,
        kubernetes="kubeconfig",
        kubeconfig=kubeconfig,
        kubernetes_timeout_seconds=TIMEOUT_SECONDS,
    )
    configure("json", "info", sys.stderr)
    # Prometheus and the sockets still count real seconds, so the deadline has to be far away as well.
    app.TICK_SHARE = 20.0
    clock = SteppedClock()
    with app.build(settings, dry_run=False, clock=clock, skew=NO_SKEW) as controller:
        controller.loop.warm_start = None  # reads a policy's history once, in the background
        for line in sys.stdin:
            clock.at = float(line)
            before = time.process_time()
            controller.tick()
            cpu_seconds = time.process_time() - before
            cost = {"cpu_seconds": cpu_seconds, "peak_mib": peak_memory_mib()}
            histories = controller.metrics.history.services.values()
            cost["complete"] = sum(is_complete(history.last, clock.at) for history in histories)
            print(json.dumps(cost), flush=True)


def is_complete(tick: PolicyTick | None, at: float) -> bool:
    """Return whether a policy was just planned from fresh samples and published. Otherwise it has cost too little."""
    if tick is None or tick.plan.at != at:
        return False
    samples = [sample for instance in tick.service.instances for sample in instance.signals.values()]
    is_fresh = bool(samples) and all(isinstance(sample, Fresh) for sample in samples)
    is_published = any(outcome.actuator == "publish" and outcome.result is Result.DONE for outcome in tick.outcomes)
    has_hpa = isinstance(tick.service.hpa, NotAsked) or known(tick.service.hpa) is not None
    return is_fresh and is_published and has_hpa


if __name__ == "__main__":
    main(*sys.argv[1:])
