"""The census tells which pods consume, and which unacknowledged tasks run, wait or are stranded."""

import pytest

from trimtab_controller.model.backlog import BacklogFlow, BacklogView
from trimtab_controller.model.snapshot import Instance
from trimtab_controller.model.worker_reports import Heartbeat, WorkerReports
from trimtab_controller.observe.backlog.census import WorkerCensus
from trimtab_controller.observe.backlog.waiting import WaitTracker

START = 1000.0


def pod(name, ready_at=0.0, **fields):
    return Instance(name, None, {}, **{"ready": True, "ready_at": ready_at, "pod": name, **fields})


class Workers:
    """A census that reads every 15 s. Unacknowledged tasks stay from one reading to the next, as far as they can."""

    def __init__(self, *names):
        self.census = WorkerCensus()
        self.pods = [pod(name) for name in names]
        self.at = START
        self.held_since = []

    def read(self, unacknowledged=0, *, consumers=None, beats=None):
        """`beats` has (running, started) for each host."""
        self.at += 15.0
        before = len(self.held_since)
        self.held_since = [*self.held_since, *unacknowledged * [self.at]][:unacknowledged]
        view = BacklogView(0, unacknowledged, flow=BacklogFlow(15.0, before, 0, min(before, unacknowledged)))
        heartbeats = beats and {f"celery@{host}": Heartbeat(*beat, self.at) for host, beat in beats.items()}
        reports = WorkerReports(heartbeats, consumers, tuple(self.held_since))
        return self.census.complete(view, self.pods, reports, self.at)


@pytest.mark.parametrize(
    ("beats", "running", "why_unknown", "busy"),
    [
        pytest.param({"a": (2, 9), "b.ns.svc": (0, 9)}, 2, "", ("a",), id="all report, with or without a domain"),
        pytest.param({"a": (0, 9), "b-1": (5, 9)}, 0, "1 of 2 ready pods", ("b",), id="a silent pod may be busy"),
        pytest.param({}, None, "0 of 2 ready pods", None, id="no heartbeats"),
    ],
)
def test_only_the_heartbeats_of_the_policys_own_pods_count(beats, running, why_unknown, busy):
    view = Workers("a", "b").read(beats=beats)
    assert (view.running, view.why_running_unknown[:17], view.busy_instances) == (running, why_unknown, busy)


def test_the_workers_of_one_pod_are_added_up():
    reports = WorkerReports({"one@a": Heartbeat(1, 1, START), "two@a": Heartbeat(2, 2, START)})
    assert WorkerCensus().complete(BacklogView(0), [pod("a")], reports, START).running == 3


@pytest.mark.parametrize(
    ("loading", "loaded"),
    [({"beats": {"a": (0, 0)}}, {"beats": {"b": (0, 0)}}), ({"consumers": 1}, {"consumers": 2})],
    ids=["heartbeats", "a count"],
)
def test_a_ready_pod_consumes_from_when_the_broker_shows_it(loading, loaded):
    workers = Workers("a")
    workers.read(**loading)
    workers.pods.append(pod("b", workers.at))
    assert workers.read(**loading).consuming_since == {"a": 0.0}
    assert workers.read(**loaded).consuming_since == {"a": 0.0, "b": workers.at}


def test_a_restarted_container_loads_again():
    workers = Workers("a", "b")
    workers.read(consumers=2)
    workers.pods[1] = pod("b", workers.at, restarts=1)
    assert list(workers.read(consumers=1).consuming_since) == ["a"]


def test_a_pod_that_is_never_shown_counts_after_ten_minutes():
    workers = Workers("a")
    workers.read(consumers=1)
    workers.pods.append(pod("b", workers.at))
    counts = [len(workers.read(consumers=1).consuming_since) for _ in range(41)]
    assert counts == [*40 * [1], 2]


@pytest.mark.parametrize("consumers", [None, 0, 3], ids=["not counted", "never any", "several in a pod"])
def test_a_count_that_cannot_be_matched_with_pods_shows_no_consumers(consumers):
    assert Workers("a", "b").read(consumers=consumers).consuming_since is None


@pytest.mark.parametrize(
    ("beats", "unacknowledged", "running", "waiting"),
    [
        pytest.param({"a": (2, 9), "b": (2, 9)}, 4, 4, 0, id="all run"),
        pytest.param({"a": (2, 9), "b": (2, 9)}, 7, 4, 3, id="some are prefetched"),
        pytest.param({"a": (0, 10)}, 3, 2, 1, id="solo pools report none, or nothing"),
    ],
)
def test_unacknowledged_tasks_count_as_running_as_far_as_workers_are_busy(beats, unacknowledged, running, waiting):
    workers = Workers("a", "b")
    workers.read(unacknowledged, beats=dict.fromkeys("ab", (0, 9)))
    view = workers.read(unacknowledged, beats=beats)
    assert (view.running, view.waiting, view.flow.stayed) == (running, waiting, waiting)


def test_a_task_that_runs_without_being_unacknowledged_shows_that_the_others_wait():
    workers = Workers("a")
    waiting = [workers.read(tasks, beats={"a": (2, 9)}).waiting for tasks in (0, 0, 2)]
    assert waiting == [0, 0, 2]


def test_tasks_that_outlast_every_workers_idle_time_are_stranded_also_once_the_workers_are_busy_again():
    workers = Workers("a", "b")
    idle = [workers.read(3, beats=dict.fromkeys("ab", (0, 9))).stranded for _ in range(3)]
    view = workers.read(5, beats=dict.fromkeys("ab", (1, 10)))
    assert idle == [0, 0, 3]
    assert (view.stranded, view.awaiting_worker, view.running, view.waiting) == (3, 3, 2, 0)
    assert (view.oldest_wait_seconds, view.max_wait_seconds) == (0.0, 0.0)


@pytest.mark.parametrize("other", [{}, {"b": (1, 9)}], ids=["silent", "busy"])
def test_no_task_is_stranded_while_a_worker_may_hold_it(other):
    workers = Workers("a", "b")
    assert not any(workers.read(3, beats={"a": (0, 9)} | other).stranded for _ in range(5))


def test_a_stopping_pod_may_hold_tasks():
    workers = Workers("a")
    workers.pods.append(pod("b", terminating=True))
    assert not any(workers.read(1, beats={"a": (0, 9)}).stranded for _ in range(5))


@pytest.mark.parametrize(
    ("readings", "bounds"),
    [
        pytest.param([(0, 0), (5, 0), (5, 2)], (15.0, 30.0), id="it came between two readings"),
        pytest.param([(5, None), (5, 2)], (15.0, None), id="it was there at the first"),
        pytest.param([(5, None), (5, 0)], (0.0, 15.0), id="those have left"),
        pytest.param([(0, 0), (5, 0), (5, None), (5, None)], (0.0, 45.0), id="only the length is known"),
    ],
)
def test_the_oldest_wait_has_a_lower_and_an_upper_bound(readings, bounds):
    tracker = WaitTracker()
    *_, last = (tracker.update(15.0 * tick, *reading) for tick, reading in enumerate(readings))
    assert (last.oldest_seconds, last.max_seconds) == bounds
