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


@pytest.mark.parametrize(("preset", "is_advised"), [("fastapi", True), ("vllm", False)])
def test_plan_says_what_stating_the_slots_would_gain(preset, is_advised):
    spec = {
        "instances": {"selector": {"service": "a"}},
        "signals": {"preset": preset},
        "routing": {},
        "scaling": {"scaleTargetRef": {"kind": "Deployment", "name": "a"}},
    }
    assert ("before a queue forms" in " ".join(describe_slots(Spec.model_validate(spec)))) is is_advised
