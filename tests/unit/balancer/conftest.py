from functools import partial

import pytest

from trimtab.balancer import base
from trimtab.balancer.selector import Selector


@pytest.fixture(autouse=True)
def _virtual_clock(clock, monkeypatch):
    """Failure counts decay with time, so a balancer on the system clock would depend on the speed of the machine."""
    monkeypatch.setattr(base, "Selector", partial(Selector, clock=clock.monotonic))
