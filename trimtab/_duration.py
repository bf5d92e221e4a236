"""Parse durations such as `500ms`, `1h30m` and `2 hours`, for policies, flags, headers and the queue."""

import re

_UNIT_NAMES = {
    0.001: ("ms", "msec", "msecs", "millis", "millisecond", "milliseconds"),
    1.0: ("s", "sec", "secs", "second", "seconds"),
    60.0: ("m", "min", "mins", "minute", "minutes"),
    3600.0: ("h", "hr", "hrs", "hour", "hours"),
    86400.0: ("d", "day", "days"),
    7 * 86400.0: ("w", "wk", "wks", "week", "weeks"),
    30 * 86400.0: ("mo", "month", "months"),
}
UNIT_SECONDS = {name: seconds for seconds, names in _UNIT_NAMES.items() for name in names}
NUMBER = r"(?:[0-9]+(?:\.[0-9]+)?|\.[0-9]+)"
_PART = re.compile(rf"({NUMBER})\s*([A-Za-z]+)\s*")


def parse_duration(text: str, *, needs_unit: bool = True) -> float:
    """Return the seconds of a duration. Unless it `needs_unit`, a number alone is seconds.

    Raises:
        ValueError: the unit is missing, unknown or ambiguous.
    """
    written = text.strip()
    if re.fullmatch(NUMBER, written):
        if needs_unit and written != "0":
            raise ValueError(f"a duration needs a unit: {written}s or {written}ms")
        return float(written)
    seconds = 0.0
    position = 0
    while (part := _PART.match(written, position)) and part[2].lower() in UNIT_SECONDS:
        if part[2] == "M":  # months in Grafana, and minutes elsewhere
            raise ValueError(f"ambiguous duration {quote_truncated(text)}; write m for minutes or ms for milliseconds")
        seconds += float(part[1]) * UNIT_SECONDS[part[2].lower()]
        position = part.end()
    if not written or position < len(written):
        raise ValueError(f"invalid duration {quote_truncated(text)}; expected a value such as 500ms, 15s, 2m or 1h")
    return seconds


def quote_truncated(text: str) -> str:
    """Quote text for an error message, truncated to 40 characters."""
    return repr(text if len(text) <= 40 else f"{text[:37]}...")
