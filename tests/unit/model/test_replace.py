"""`replace` does what that of `dataclasses` does."""

import dataclasses
from dataclasses import replace

import pytest

from trimtab_controller.decide.proposal import TargetMove
from trimtab_controller.model.sample import Absent


@dataclasses.dataclass(frozen=True)
class Frozen:
    number: int


@pytest.mark.parametrize(
    ("value", "changes"),
    [
        pytest.param(Absent("one"), {"reason": "other"}, id="a single field"),
        pytest.param(TargetMove("cpu", 70, 75), {"after": 80}, id="fields of a base class"),
        pytest.param(Frozen(1), {"number": 2}, id="any other dataclass"),
    ],
)
def test_replace_returns_a_changed_copy_and_keeps_the_original(value, changes):
    before = dataclasses.asdict(value)
    assert replace(value, **changes) == dataclasses.replace(value, **changes) != value
    assert dataclasses.asdict(value) == before
