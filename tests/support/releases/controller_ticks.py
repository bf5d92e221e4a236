"""Run the controller on `PYTHONPATH` in virtual time: one tick for each timestamp on standard input.

The arguments are its settings as JSON, and the current time. Each tick answers with the path of the code that ran.
"""

import json
import sys

import structlog

from lab.clock import VirtualClock
from trimtab_common.settings import Settings
from trimtab_controller import app as composition


def build_without_skew(settings, clock):
    if hasattr(clock, "is_simulated"):  # 0.14.0 asks its clock
        clock.is_simulated = True
        return composition.build(settings, dry_run=False, clock=clock)
    from lab.no_skew import NO_SKEW  # noqa: PLC0415 - 0.14.0 lacks what this imports

    return composition.build(settings, dry_run=False, clock=clock, skew=NO_SKEW)


def main():
    settings = Settings(**json.loads(sys.argv[1]))
    clock = VirtualClock(start=float(sys.argv[2]))
    # These cap the Redis socket timeouts, which are in real time.
    composition.REDIS_SHARE = composition.LIMIT_REDIS_SECONDS = settings.redis_timeout_seconds
    with structlog.testing.capture_logs(), build_without_skew(settings, clock) as app:
        for line in sys.stdin:
            clock.advance(float(line) - clock.time())
            app.store.refresh()
            app.once(app.store.policies)
            sys.stdout.write(f"{composition.__file__}\n")
            sys.stdout.flush()
        app.loop.leader.stop()


if __name__ == "__main__":
    main()
