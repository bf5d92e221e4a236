"""Await a condition instead of sleeping."""

import time

import requests

from lab.cluster.api import ApiError

PATIENCE_SECONDS = 60.0
"""How long a test waits for anything that must come. Only a test that fails waits this long."""


def eventually(condition, timeout_seconds=PATIENCE_SECONDS, every_seconds=0.05, describe=None):
    """The first truthy value of `condition()`; AssertionError with its last value or error when there is none in time.

    An API error or a failed HTTP request inside the condition counts as "not yet". A failed `assert` does not: it fails
    the test at once. `describe()` adds context to the failure message.
    """
    until = time.monotonic() + timeout_seconds
    while True:
        try:
            value = condition()
            last = f"last value: {value!r}"
        except (ApiError, requests.RequestException) as error:
            value, last = None, f"last error: {type(error).__name__}: {error}"
        if value:
            return value
        if time.monotonic() > until:
            context = f"; {describe()}" if describe else ""
            raise AssertionError(f"not true within {timeout_seconds:g} s; {last}{context}")
        time.sleep(every_seconds)
