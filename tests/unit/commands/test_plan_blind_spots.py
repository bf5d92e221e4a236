"""`plan` says what a preset's metrics cannot show."""

import pytest

from trimtab_common.policy.schema import Spec
from trimtab_controller.commands.plan import describe_blind_spots


@pytest.mark.parametrize(
    ("signals", "is_named"),
    [({}, True), ({"errors": None}, False), ({"errors": {"query": "sum by ($by) (x{$selector})"}}, False)],
    ids=["the preset's signal", "a signal that is off", "the policy's own query"],
)
def test_a_blind_spot_is_named_only_while_the_preset_reads_that_signal(signals, is_named):
    spec = Spec.model_validate(
        {"instances": {"selector": {"service": "a"}}, "signals": {"preset": "kserve", **signals}}
    )
    assert any(line.startswith("errors: there are no statuses") for line in describe_blind_spots(spec)) is is_named
