"""The demo's load on the real daemon: `plan` beside it says what it does next, and a kill costs it nothing."""

import contextlib
import io
import json
from unittest.mock import patch

import pytest
from support.eventually import SLOW, eventually

from controller.cli import main
from controller.decide.decide import decide
from controller.replay.recorded import snapshot_of
from lab.demo.stage import Stage
from lab.load import Phase

pytestmark = pytest.mark.integration

PLANS = 50
NOT_EXPLAINED = 2
"""So many plans may differ from their tick for no reason that the journal shows: it rounds, and does not keep all of a pod.

On the very same samples they are equal, whatever was seen before: each round of `bench/fuzz` checks it.
"""
LOAD = (Phase("usual", 20.0, 40.0), Phase("double", 900.0, 80.0))
"""It outlasts the tests on a busy machine too: without load nothing is decided, and the journal gets no line."""


@pytest.fixture(scope="module")
def stage(tmp_path_factory):
    with Stage(tmp_path_factory.mktemp("stage"), lambda _line: None) as made:
        made.play(LOAD)
        eventually(lambda: is_warm(made))
        yield made


def is_warm(stage):
    """Whether every instance has told its response time, and the HPA is there."""
    rows = (stage.ranking() or {"endpoints": ()})["endpoints"]
    return stage.hpa() is not None and rows and all(row["latency"] is not None for row in rows)


def journal(stage):
    files = sorted((stage.folder / "journal").iterdir())
    return [
        json.loads(line) for file in files for line in file.read_text().splitlines(keepends=True) if line[-1] == "\n"
    ]


def moves(changes):
    """What it wants of the limit and the bounds."""
    return {c["field"]: (c["before"], c["after"]) for c in changes if not c["field"].startswith("weight")}


def is_whole(tick):
    """Whether every system answered it, within its second: one that lacks data holds what was to move."""
    seen = tick["inputs"]
    return seen["metrics_problem"] is None and not any("unknown" in seen[name] for name in ("hpa", "scale", "queue"))


def plan(stage):
    """As `trimtab plan` prints it, without the half second that a new process takes. None when a busy machine gave it no answer."""
    said, complaint = io.StringIO(), io.StringIO()
    looks = [flag for flag in stage.flags if not flag.startswith(("--listen", "--journal", "--log-format"))]
    with contextlib.redirect_stdout(said), contextlib.redirect_stderr(complaint):
        status = main(["plan", "-o", "json", *looks])
    if status and not any(words in complaint.getvalue() for words in SLOW):
        pytest.fail(complaint.getvalue())
    return None if status else json.loads(said.getvalue())["plans"][0]


def test_each_change_that_plan_prints_is_the_one_that_the_next_tick_makes(stage):
    """Unless a scrape or a request between the two has tipped a threshold, as happens more often on a busy machine.

    Then the state that `plan` has read must lead to the tick's changes, given what the tick saw.
    """
    plans = []
    for number in range(PLANS):
        if number == PLANS // 5:
            stage.slow_down(0, 4.0)
        seq = stage.ranking()["seq"]
        eventually(lambda seq=seq: stage.ranking()["seq"] > seq)
        with patch("controller.loop.decide", wraps=decide) as decided:
            said = moves(eventually(lambda: plan(stage))["changes"])
        policy, _, state = decided.call_args.args
        assert state.at is not None, "plan has read the daemon's state"
        plans.append((said, state))
    eventually(lambda: journal(stage)[-1]["at"] > plans[-1][1].at)
    ticks, came_true, wrong = journal(stage), [], []
    for said, state in plans:
        tick = next(tick for tick in ticks if tick["at"] > state.at)
        did = moves(tick["changes"])
        came_true += said.items() & did.items()
        if is_whole(tick) and said.items() - did.items():
            again = moves(decide(policy, snapshot_of(tick), state)[0].as_dict()["changes"])
            wrong += [(said, did, again)] if again != did else []
    assert came_true
    assert len(wrong) <= NOT_EXPLAINED, wrong


def numbers(stage):
    """Weights by instance, and the limit with the bounds."""
    ranking, spec = stage.ranking(), stage.hpa()["spec"]
    weights = {row["instance"]: row["weight"] for row in ranking["endpoints"]}
    return ranking["seq"], weights, (stage.limit(), spec["minReplicas"], spec["maxReplicas"])


def test_after_a_kill_under_load_everything_goes_on_where_it_was(stage):
    seq, weights, (limit, *bounds) = numbers(stage)
    stage.restart_controller()
    eventually(lambda: stage.ranking()["seq"] > seq)
    _, after, (limit_after, *bounds_after) = numbers(stage)
    assert limit_after >= 0.8 * limit - 1  # one step at most
    assert bounds_after >= bounds
    assert all(abs(after.get(name, 0.0) - weight) < 0.15 for name, weight in weights.items())
