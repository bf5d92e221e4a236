"""When a server's window closes, shrinks and opens again."""

import pytest

from trimtab_gateway.admission.window import IDLE_SECONDS, OPEN_PERMITS, Window

ITL_SECONDS = 0.1


def size_after(*tokens, was_alone=False, later_seconds=0.0):
    """Return the size of a window that has seen first tokens, each given as (sent at, arrived at)."""
    window = Window()
    for sent_at, arrived_at in tokens:
        window.record_first_token(sent_at, arrived_at, 1.0, ITL_SECONDS, was_alone=was_alone, has_waiters=False)
    return round(1 / window.share_for(1.0, tokens[-1][1] + later_seconds))


FAST = (0.0, 0.1)
OVERLOAD = (FAST, (0.0, 2.0))
RECOVERY = tuple((2.0 + n / 10, 2.15 + n / 10) for n in range(18))


@pytest.mark.parametrize(
    ("tokens", "options", "size"),
    [
        pytest.param((FAST, (0.0, 0.8)), {}, OPEN_PERMITS, id="a download"),
        pytest.param((FAST, (0.0, 1.0)), {}, OPEN_PERMITS, id="a short burst"),
        pytest.param(OVERLOAD, {"was_alone": True}, OPEN_PERMITS, id="one long prompt"),
        pytest.param((FAST, (5.0, 5.1), (0.0, 9.0)), {}, OPEN_PERMITS, id="a token that was withheld"),
        pytest.param(OVERLOAD, {}, 1, id="a standing queue"),
        pytest.param((*OVERLOAD, *RECOVERY), {}, 10, id="timely tokens grow it"),
        pytest.param((*OVERLOAD, *RECOVERY, (4.0, 4.39)), {}, 5, id="a late one shrinks it"),
        pytest.param(OVERLOAD, {"later_seconds": IDLE_SECONDS + 1}, OPEN_PERMITS, id="after an idle time"),
    ],
)
def test_the_size_of_a_window(tokens, options, size):
    assert size_after(*tokens, **options) == size
