"""The warning of a Redis list that has the name of a policy's own queue."""

import pytest
from support.backlog_reading import backlog_policy

from trimtab_common.policy.schema import Concurrency
from trimtab_controller.observe.diagnosis.unnamed_list import warn_unnamed_list


@pytest.mark.parametrize(("broker", "warns"), [("redis", False), ("rabbitmq", True)])
def test_only_a_backlog_in_redis_counts_the_list(broker, warns):
    policy = backlog_policy({"celery": "tasks", "broker": broker, "urlFile": "url"})
    spec = policy.spec.model_copy(update={"concurrency": Concurrency(queue="tasks")})
    assert bool(warn_unnamed_list(policy.model_copy(update={"spec": spec}), 3)) is warns
