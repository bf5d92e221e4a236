"""Nothing falls for want of data, whatever fails, under the examples and under policies with less in them."""

from pathlib import Path

import pytest
from fault_snapshots import fallen, faults

from trimtab_controller.policy.schema import LoadPolicy
from trimtab_controller.policy.store import PolicyStore

EXAMPLES = PolicyStore(Path(__file__).parents[3] / "policies").load().policies


def policy(name, **spec):
    scaling = {
        "scaleTargetRef": {"name": "m"},
        "minReplicas": {"from": 2, "to": 6},
        "maxReplicas": {"from": 10, "to": 20},
    }
    whole = {
        "instances": {"selector": {"app": "m"}},
        "signals": {"preset": "fastapi"},
        "routing": {},
        "concurrency": {},
        "scaling": scaling,
        **spec,
    }
    document = {
        "apiVersion": "trimtab/v1",
        "kind": "LoadPolicy",
        "metadata": {"name": name, "namespace": "models"},
        "spec": {key: section for key, section in whole.items() if section is not None},
    }
    return LoadPolicy.model_validate(document)


POLICIES = [
    *EXAMPLES,
    policy("adaptive-limit", concurrency={"adaptive": True}),
    policy("no-queue", concurrency=None),
    policy("no-scaling", scaling=None),
]


@pytest.mark.parametrize("rules", POLICIES, ids=lambda rules: rules.metadata.name)
def test_nothing_falls_for_want_of_data(rules):
    assert {fault.name: fell for fault in faults(rules) if (fell := fallen(rules, fault))} == {}


def test_with_whole_data_the_bounds_do_fall_so_that_there_is_something_to_hold():
    assert fallen(policy("whole")) == {"minReplicas", "maxReplicas"}
