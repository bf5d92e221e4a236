"""The budget for retrying requests that a server has refused."""

from __future__ import annotations

REFUSAL_STATUSES = frozenset({429, 503})
"""Responses with which a server says that it has not started on the request."""
RETRIES_PER_REQUEST = 0.2
"""Retries add at most this share to the load, so they cannot double it when every server is full."""
BURST = 10.0
"""Retries that may come at once, such as in the moment before a failing server is avoided."""


class RetryBudget:
    """A token bucket that requests fill and retries drain. It has no lock, because a lost update is harmless."""

    def __init__(self) -> None:
        self._retries = BURST

    def deposit(self) -> None:
        """Count a new request."""
        self._retries = min(BURST, self._retries + RETRIES_PER_REQUEST)

    def allows_retry(self) -> bool:
        """Return whether one more retry is within the budget."""
        return self._retries >= 1.0

    def withdraw(self) -> None:
        """Count a retry. The budget goes into debt if several were allowed before any of them was counted."""
        self._retries -= 1.0
