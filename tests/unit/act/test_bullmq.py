"""Reporting of BullMQ versions that ignore the global concurrency limit."""

import pytest

from trimtab_common.policy.base import Output
from trimtab_controller.act.bullmq import write_limit


class Client(dict):
    def hgetall(self, _key):
        return dict(self)

    def hset(self, _key, field, value):
        self[field] = value


@pytest.mark.parametrize(
    ("meta", "says"),
    [
        ({"version": "bullmq:5.9.0"}, "concurrency none -> 7"),
        ({"version": "bullmq:5.8.7"}, "which BullMQ 5.8 does not read: it needs 5.9 or newer"),
        ({"version": "bullmq:4.17.3"}, "which BullMQ 4.17 does not read"),
        ({}, "is the name right?"),
    ],
)
def test_outdated_bullmq_version_is_reported(meta, says):
    _, detail = write_limit(Client(meta), Output(kind="bullmq", queue="q"), 7)
    assert says in detail
