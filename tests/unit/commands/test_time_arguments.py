"""Times are accepted as people type them, and an error names the flag that was given."""

from datetime import datetime, timedelta, timezone

import pytest

from trimtab_common.errors import ConfigError
from trimtab_controller.commands.time_args import parse_time

NOW = datetime(2026, 11, 27, 14, 5, tzinfo=timezone(timedelta(hours=8)))
HOURS_AGO = {
    "now": 0,
    "30 min": 0.5,
    "an hour ago": 1,
    "now-6h": 6,
    "-6h": 6,
    "1d12h": 36,
    "1 day 12 hours ago": 36,
    "last 3 days": 72,
    "1w": 168,
    "1W": 168,
    "last week": 168,
    " Last  Week ": 168,
    "2 weeks ago": 336,
    "1 Month": 720,
    "today": 14 + 5 / 60,
    "Yesterday": 38 + 5 / 60,
    "yesterday 14:05": 24,
    "2026-11-27": 14 + 5 / 60,
}


@pytest.mark.parametrize("text", HOURS_AGO)
def test_relative_times_and_day_names_are_parsed(text):
    assert NOW.timestamp() - parse_time(text, NOW) == pytest.approx(3600 * HOURS_AGO[text])


@pytest.mark.parametrize("text", ["", "7", "1M", "1d12", "last", "last tuesday", "25:00", "yesterday noon"])
def test_an_invalid_or_ambiguous_time_is_refused_in_the_name_of_its_flag(text):
    with pytest.raises(ConfigError, match=f"^--since '{text}': invalid time; write "):
        parse_time(text, NOW, flag="--since")


def test_an_error_names_no_flag_unless_one_is_given():
    with pytest.raises(ConfigError, match=r"^'soon': invalid time"):
        parse_time("soon", NOW)
