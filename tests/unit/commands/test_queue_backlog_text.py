"""What `trimtab queue` says of a backlog's reading."""

import pytest
from support.backlog_reading import backlog_policy

from trimtab_controller.commands.queue.external import BACKLOG, _summarize
from trimtab_controller.commands.queue.text import format_backlog_details, format_summaries
from trimtab_controller.model.backlog import BacklogFlow, BacklogView
from trimtab_controller.model.snapshot import Known, QueueView
from trimtab_controller.observe.external_queue import ExternalQueue


def summarize(view):
    queue = ExternalQueue(Known(QueueView(view.waiting, 0)), backlog=view)
    return _summarize(backlog_policy({"celery": "a,b"}), BACKLOG, queue)


def waited(lower, upper):
    return BacklogView(3, oldest_wait_seconds=lower, max_wait_seconds=upper)


@pytest.mark.parametrize(
    ("view", "lines"),
    [
        pytest.param(BacklogView(0, oldest_wait_seconds=0.0, max_wait_seconds=0.0), [], id="empty"),
        pytest.param(waited(2.0, None), ["oldest wait unknown (at least 2 s)"], id="a lower bound"),
        pytest.param(waited(0.2, None), ["oldest wait unknown"], id="no bound"),
        pytest.param(waited(0.0, 6.2), ["oldest wait at most 7 s"], id="an upper bound"),
        pytest.param(waited(9.8, 20.2), ["oldest wait 9 s to 21 s"], id="both bounds"),
        pytest.param(BacklogView(3, flow=BacklogFlow(0.0, 3, 3)), [], id="repeated figures"),
        pytest.param(BacklogView(0, stranded=2), ["2 of a lost worker"], id="stranded"),
        pytest.param(
            BacklogView(0, unseen_queues=("b",)),
            ["no task, worker or declaration of b seen; check the name"],
            id="unseen",
        ),
    ],
)
def test_the_details_state_only_what_is_known(view, lines):
    assert [line.strip() for line in format_backlog_details(summarize(view)).splitlines()[1:]] == lines


@pytest.mark.parametrize(("departed", "is_shown"), [(10, True), (9, False)])
def test_the_time_left_needs_enough_departures(departed, is_shown):
    view = BacklogView(departed * 60, flow=BacklogFlow(1.0, 100, 100 - departed))
    assert ("60 s" in format_summaries([], [summarize(view)])) is is_shown
