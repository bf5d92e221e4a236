"""Parsing of time zones, times of day and dates, and expansion of schedules into time windows.

Zone rules come from the host or the `tzdata` package. Nothing here reads a clock.
"""

import difflib
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from functools import lru_cache
from zoneinfo import ZoneInfo, available_timezones

WEEKDAYS = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
_DAY_NAMES = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
TIME_OF_DAY = r"^(([01]?[0-9]|2[0-3]):[0-5][0-9]|24:00)$"
CALENDAR_DATE = r"^[0-9]{4}-[0-9]{2}-[0-9]{2}$"
_PSEUDO_ZONES = {"localtime", "posixrules", "Factory"}
_ZONE_HINTS = {
    "pst": "America/Los_Angeles",
    "pdt": "America/Los_Angeles",
    "cst": "America/Chicago or Asia/Shanghai",
    "ist": "Asia/Kolkata",
    "bst": "Europe/London",
    "jst": "Asia/Tokyo",
    "cest": "Europe/Berlin",
    "beijing": "Asia/Shanghai",
    "shenzhen": "Asia/Shanghai",
    "hangzhou": "Asia/Shanghai",
    "mumbai": "Asia/Kolkata",
    "bangalore": "Asia/Kolkata",
}
"""Suggestions for common abbreviations and cities that are not IANA zone names."""
_OFFSET = re.compile(r"(?:utc|gmt)?\s*([+-])0?(\d{1,2})(?::?00)?", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Window:
    """One occurrence of a schedule, from `opens_at` (inclusive) to `closes_at` (exclusive), in Unix time."""

    opens_at: float
    closes_at: float


def validate_timezone(name: str) -> str:
    """Return the name if it is an IANA time zone.

    Raises:
        ValueError: it is not; the message suggests a similar name.
    """
    try:
        exists = name not in _PSEUDO_ZONES and _zone(name) is not None
    except KeyError, ValueError, OSError:
        exists = False
    if not exists:
        names = available_timezones()
        if not names:
            raise ValueError("no time zone data on this machine; install the tzdata package")
        by_city = {zone.rpartition("/")[2].lower(): zone for zone in names}
        city = name.rpartition("/")[2].lower().replace(" ", "_")
        suggestion = (
            _suggest_zone(name)
            or by_city.get(city)
            or next(iter(difflib.get_close_matches(name, names, 1, 0.75)), None)
        )
        hint = f"; did you mean {suggestion}?" if suggestion else ", such as Europe/Berlin or UTC"
        raise ValueError(f"{name!r} is not an IANA time zone{hint}")
    return name


def _suggest_zone(typed: str) -> str | None:
    """Suggest an IANA zone for an offset or abbreviation: `Etc/GMT-8` for `UTC+8`, `Asia/Kolkata` for `IST`."""
    if offset := _OFFSET.fullmatch(typed.strip()):
        return f"Etc/GMT{'-' if offset[1] == '+' else '+'}{offset[2]}"
    return _ZONE_HINTS.get(typed.rpartition("/")[2].lower())


def canonical_zone(name: str) -> str:
    """Return the IANA spelling of a zone that differs from it only in case, or else the name unchanged."""
    try:
        _zone(name)
    except KeyError, ValueError, OSError:
        wanted = name.strip().lower()
        return next((zone for zone in available_timezones() if zone.lower() == wanted), name)
    return name


def canonical_time(text: str) -> str:
    """Convert `8pm`, `8:30 AM` or `08:00:00` to `HH:MM`, and return anything else unchanged."""
    if match := re.fullmatch(r"(0?[1-9]|1[0-2])(:[0-5][0-9])?\s*([ap])m", text.strip(), re.IGNORECASE):
        hour = int(match[1]) % 12 + (12 if match[3].lower() == "p" else 0)
        return f"{hour:02}{match[2] or ':00'}"
    match = re.fullmatch(r"([0-9]{1,2}:[0-9]{2})(:00)?", text.strip())
    return match[1] if match else text


def canonical_date(text: str) -> str:
    """Convert a year-first date such as `2026/12/1` to ISO 8601, and return anything else unchanged."""
    match = re.fullmatch(r"([0-9]{4})[-/.]([0-9]{1,2})[-/.]([0-9]{1,2})", text.strip())
    return f"{match[1]}-{match[2]:0>2}-{match[3]:0>2}" if match else text


def expand_days(text: str) -> list[str] | None:
    """Expand `Monday`, `mon-fri` or `sat, sun` to names from WEEKDAYS. Return None if any part is not a day."""
    days: list[str] = []
    for part in text.split(","):
        first_name, dash, last_name = part.partition("-")
        first = _day_index(first_name)
        last = _day_index(last_name) if dash else first
        if first is None or last is None:
            return None
        days += [WEEKDAYS[(first + offset) % 7] for offset in range((last - first) % 7 + 1)]
    return days


def _day_index(name: str) -> int | None:
    """Return a weekday's index (Monday is 0) from at least its first three letters, or None if it is not a day."""
    name = name.strip().lower()
    matches = (index for index, full in enumerate(_DAY_NAMES) if full.startswith(name) and name[:3] in WEEKDAYS)
    return next(matches, None)


def validate_date(text: str) -> str:
    """Return the text if it is an existing ISO 8601 date; otherwise raise `ValueError`."""
    try:
        date.fromisoformat(text)
    except ValueError:
        raise ValueError(f"{text!r} is not a valid date") from None
    return text


def schedule_windows(
    *, days: Sequence[str], dates: Sequence[str], start: str, end: str, timezone: str, since: float, until: float
) -> tuple[Window, ...]:
    """Return the occurrences of a schedule that overlap `since`..`until` (Unix time), in order.

    An end at or before the start falls on the next day. If a daylight saving change makes a time ambiguous, the window
    opens at the earlier instant and closes at the later one.

    Args:
        days: the weekdays on which a window opens, from WEEKDAYS.
        dates: additional dates on which one opens, such as `2026-12-24`.
        start: the local opening time, such as `08:00`.
        end: the local closing time; may be `24:00`.
        timezone: an IANA zone name.
    """
    zone = _zone(timezone)
    opens, closes = _minutes_since_midnight(start), _minutes_since_midnight(end)
    if closes <= opens:
        closes += 24 * 60
    openings = []
    # A window of yesterday may still be open, and zones differ from UTC by less than a day.
    for day in _utc_dates(since - 2 * 86400.0, until + 86400.0):
        if WEEKDAYS[day.weekday()] not in days and day.isoformat() not in dates:
            continue
        window = Window(_local_to_unix(zone, day, opens, last=False), _local_to_unix(zone, day, closes, last=True))
        if window.closes_at > since and window.opens_at <= until:
            openings.append(window)
    return tuple(openings)


@lru_cache(maxsize=256)
def _zone(name: str) -> ZoneInfo:
    """Load an IANA time zone, with caching."""
    return ZoneInfo(name)


def _minutes_since_midnight(text: str) -> int:
    """Convert `HH:MM` to minutes since midnight."""
    hour, _, minute = text.partition(":")
    return int(hour) * 60 + int(minute)


def _utc_dates(since: float, until: float) -> Iterator[date]:
    """Yield each UTC date between two Unix times, inclusive."""
    day = datetime.fromtimestamp(since, UTC).date()
    last = datetime.fromtimestamp(until, UTC).date()
    while day <= last:
        yield day
        day += timedelta(days=1)


@lru_cache(maxsize=4096)
def _local_to_unix(zone: ZoneInfo, day: date, minutes: int, *, last: bool) -> float:
    """Convert minutes after local midnight to Unix time; `last` picks the later instant of an ambiguous time."""
    wall = datetime(day.year, day.month, day.day, tzinfo=zone) + timedelta(minutes=minutes)
    return (max if last else min)(wall.replace(fold=fold).timestamp() for fold in (0, 1))
