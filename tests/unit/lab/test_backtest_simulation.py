"""The simulation that compares `trimtab replay` with the controller's closed loop."""

import pytest

from lab.simulations.__main__ import main


@pytest.mark.slow
def test_a_short_history_is_replayed_and_compared_with_the_controller(capsys):
    assert main(["backtest", "2", "--hours", "0.4"]) == 0
    assert "fleets within the bound" in capsys.readouterr().out
