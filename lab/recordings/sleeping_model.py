"""The standard loads for a server around `apps/sleeper.py`, which runs two requests at a time."""

from collections.abc import Callable, Mapping

from lab.recordings.load import Load, Request, State

MODEL_SECONDS = 0.2
SLOW_MODEL_SECONDS = 2.0
"""In the probed state, where it leaves 50 probes for each request."""

type Task = Mapping[str, object]
"""The arguments of the sleeping model."""

SUCCESS: Task = {"seconds": MODEL_SECONDS, "fail": False}
FAILURE: Task = {"seconds": MODEL_SECONDS, "fail": True}


def standard_loads(request_for: Callable[[Task], Request]) -> dict[State, Load]:
    """Return a load for each state, given how the server takes a task. The failing one fails every fourth request."""
    success = request_for(SUCCESS)
    return {
        State.CALM: Load((success,), period_seconds=0.33),
        State.FULL: Load((success,), clients=8),
        State.FAILING: Load((success, success, success, request_for(FAILURE)), period_seconds=0.33),
        State.PROBED: Load((request_for({**SUCCESS, "seconds": SLOW_MODEL_SECONDS}),), period_seconds=2.5),
    }
