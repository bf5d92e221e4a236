"""Parses the values of options while argparse reads the command line."""

import argparse

from trimtab.contract import MAX_COMBINE_LIMIT

MAX_SLOTS = 10_000
"""As for a policy's `concurrency.perInstance`."""


class AppendToList(argparse.Action):
    """Joins the values of a repeated option with commas, which is also how its variable lists them."""

    def __call__(self, _parser: object, namespace: argparse.Namespace, values: object, _option: object = None) -> None:
        """Add one value."""
        setattr(namespace, self.dest, f"{getattr(namespace, self.dest) or ''},{values}")


def parse_slots(text: str) -> int:
    """Return the value of `--slots`, `--concurrency` or `--answer-tokens`."""
    return _parse_count(text, 1, MAX_SLOTS)


def parse_combine_limit(text: str) -> int:
    """Return the value of `--combine-limit`."""
    return _parse_count(text, 2, MAX_COMBINE_LIMIT)


def _parse_count(text: str, lowest: int, highest: int) -> int:
    digits = text.strip()
    if not (digits.isdecimal() and len(digits) < 10 and lowest <= int(digits) <= highest):
        raise argparse.ArgumentTypeError(f"expected a whole number from {lowest} to {highest}, found {text[:40]!r}")
    return int(digits)


def parse_wait_seconds(text: str) -> float:
    """Parse `--wait-seconds` as a number or a duration of at most 3500 s, which is just under Envoy's timeout."""
    return _parse_seconds(text, 0, 3500)


def parse_duration(text: str) -> float:
    """Parse `--duration` as a number of seconds or a duration, of at most a day."""
    return _parse_seconds(text, 1, 86_400)


def _parse_seconds(text: str, lowest: int, highest: int) -> float:
    from trimtab_common.policy.quantity import duration_seconds  # noqa: PLC0415 - it loads slowly

    try:
        seconds = duration_seconds(text, needs_unit=False)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error
    if not lowest <= seconds <= highest:
        raise argparse.ArgumentTypeError(f"{text!r} is not between {lowest} and {highest} seconds")
    return seconds


def parse_address(text: str) -> str:
    """Return a listening address if it has the form HOST:PORT; raise `ArgumentTypeError` otherwise."""
    host, _, port = text.strip().rpartition(":")
    if not (host and port.isdecimal() and int(port) <= 65535):
        raise argparse.ArgumentTypeError(f"{text!r} is not HOST:PORT, such as 0.0.0.0:9003")
    return text.strip()
