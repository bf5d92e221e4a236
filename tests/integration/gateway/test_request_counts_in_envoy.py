"""A request takes no more messages to the picker and new connections than are recorded."""

import pytest

from lab.counts.in_envoy import count_in_envoy
from lab.counts.record import ADVICE, find_rises
from lab.counts.workloads import WORKLOADS


@pytest.mark.parametrize("workload", WORKLOADS)
def test_a_request_takes_no_more_messages_and_connections_than_recorded(workload):
    assert not find_rises(workload, count_in_envoy(WORKLOADS[workload])), ADVICE
