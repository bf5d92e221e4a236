"""Parsing of time arguments (RFC 3339, `14:05`, `10m ago`, `yesterday`), and formatting of ages."""

import re
from datetime import datetime, timedelta

from trimtab._duration import parse_duration
from trimtab_common.errors import ConfigError

_AGO = re.compile(r"(?:now ?- ?|-|last |past )?(?P<duration>.*?)(?:ago)?", re.IGNORECASE)
_ONE_UNIT = re.compile(r"^(?:an?|last|past) (?=[a-z])", re.IGNORECASE)
_CLOCK = re.compile(r"(\d{1,2}):(\d{2})(?::(\d{2}))?")
_DAYS_AGO = {"today": 0, "yesterday": 1}


def parse_time(text: str, now: datetime, *, flag: str = "") -> float:
    """Parse RFC 3339, a clock time, `today`, `yesterday` or a relative time such as `1d12h ago` into Unix time.

    Times without an offset are in the time zone of `now`. A day without a time means its midnight.

    Args:
        flag: the option that the text was given for, to name it in an error.

    Raises:
        ConfigError: the text is in none of these formats.
    """
    words = " ".join(text.split())
    seconds_ago = _parse_seconds_ago(words)
    if seconds_ago is not None:
        return max(0.0, now.timestamp() - seconds_ago)
    try:
        moment = _parse_day_and_clock(words.lower(), now) or datetime.fromisoformat(text.strip())
    except ValueError:
        given = f"{flag} {text!r}".lstrip()
        examples = "2026-11-27T14:05:00Z, 14:05 (today), yesterday, or 10m ago (s, m, h, d, w)"
        raise ConfigError(f"{given}: invalid time; write {examples}") from None
    return (moment if moment.tzinfo else moment.replace(tzinfo=now.tzinfo)).timestamp()


def _parse_seconds_ago(words: str) -> float | None:
    """Return the length of a relative time such as `2 weeks ago`, `now-1h` or `last week`; None if it is not one."""
    if words.lower() == "now":
        return 0.0
    match = _AGO.fullmatch(_ONE_UNIT.sub("1 ", words))
    try:
        return parse_duration(match["duration"]) if match else None
    except ValueError:
        return None


def _parse_day_and_clock(words: str, now: datetime) -> datetime | None:
    """Return the time for `14:05`, `yesterday` or `yesterday 14:05`; None if the words have another form.

    Raises:
        ValueError: the hour, minute or second is out of range.
    """
    day, _, clock = words.partition(" ")
    if day not in _DAYS_AGO:
        day, clock = "today", words
    elif not clock:
        clock = "00:00"
    match = _CLOCK.fullmatch(clock)
    if match is None:
        return None
    hour, minute, second = (int(part or 0) for part in match.groups())
    return now.replace(hour=hour, minute=minute, second=second, microsecond=0) - timedelta(days=_DAYS_AGO[day])


def format_age(seconds: float) -> str:
    """Format seconds in a suitable unit, such as `12 s`, `5 min`, `3 h` or `2 days`."""
    for limit, unit, name in ((120.0, 1.0, "s"), (7200.0, 60.0, "min"), (172800.0, 3600.0, "h")):
        if seconds < limit:
            return f"{max(seconds, 0.0) / unit:.0f} {name}"
    return f"{seconds / 86400.0:.0f} days"
