"""`trimtab plan` says when a policy limits direct requests."""

import pytest

from trimtab_common.policy.schema import Spec
from trimtab_controller.commands.plan import describe_slots


@pytest.mark.parametrize(
    ("sections", "is_limited"),
    [
        ({"routing": {}, "concurrency": {"perInstance": 2}}, True),
        ({"routing": {}, "concurrency": {"perInstance": 2, "queue": "work"}}, False),
        ({"routing": {"balancer": "envoy"}, "concurrency": {"perInstance": 2}}, False),
        ({"concurrency": {"perInstance": 2}}, False),
    ],
    ids=["stated", "for workers", "left to Envoy", "no gateway"],
)
def test_plan_names_the_slots_only_where_they_limit_direct_requests(sections, is_limited):
    text = " ".join(describe_slots(Spec.model_validate({"instances": {"selector": {"service": "a"}}, **sections})))
    assert ("limit direct requests to 2" in text) is ("concurrency.queue" in text) is is_limited
