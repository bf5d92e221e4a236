"""Parsing of time arguments (RFC 3339, `14:05`, `10m ago`), and formatting of ages."""

from __future__ import annotations

import re
from datetime import datetime

from trimtab_controller.errors import ConfigError

_AGO = re.compile(r"(\d+(?:\.\d+)?)\s*([smhd])(?:\s+ago)?")
_CLOCK = re.compile(r"(\d{1,2}):(\d{2})(?::(\d{2}))?")
_UNIT_SECONDS = {"s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}


def parse_time(text: str, now: datetime) -> float:
    """Parse RFC 3339, a clock time today or a relative time such as `10m ago` into Unix time.

    Times without an offset are in the time zone of `now`.

    Raises:
        ConfigError: the text is in none of these formats.
    """
    stripped = text.strip()
    if match := _AGO.fullmatch(stripped):
        return max(0.0, now.timestamp() - float(match[1]) * _UNIT_SECONDS[match[2]])
    try:
        if match := _CLOCK.fullmatch(stripped):
            hour, minute, second = (int(part or 0) for part in match.groups())
            return now.replace(hour=hour, minute=minute, second=second, microsecond=0).timestamp()
        moment = datetime.fromisoformat(stripped)
    except ValueError:
        raise ConfigError(
            f"--at {text!r}: invalid time; write 2026-11-27T14:05:00Z, 14:05 (today), or 10m ago (s, m, h, d)"
        ) from None
    return (moment if moment.tzinfo else moment.replace(tzinfo=now.tzinfo)).timestamp()


def format_age(seconds: float) -> str:
    """Format seconds in a suitable unit, such as `12 s`, `5 min`, `3 h` or `2 days`."""
    for limit, unit, name in ((120.0, 1.0, "s"), (7200.0, 60.0, "min"), (172800.0, 3600.0, "h")):
        if seconds < limit:
            return f"{max(seconds, 0.0) / unit:.0f} {name}"
    return f"{seconds / 86400.0:.0f} days"
