"""The budget for retrying requests that a server has refused."""

import re

REFUSAL_STATUSES = frozenset({429, 503})
"""Responses with which a server may say that it is full."""
_INFERENCE_ROUTE = re.compile(
    r"/(v\d+/(.+/)?(completions|embeddings|rerank|responses|infer)|api/(chat|generate|embed|embeddings))/?$"
)
"""Routes of the OpenAI, KServe and Ollama APIs, whose servers answer 503 before any side effect."""
RETRIES_PER_REQUEST = 0.2
"""Retries add at most this share to the load, so they cannot double it when every server is full."""
BURST = 10.0
"""Retries that may come at once, such as in the moment before a failing server is avoided."""


def is_refusal(status: int, path: str, *, is_idempotent: bool) -> bool:
    """Return whether a response allows a retry. An application's own route may answer 503 after its work."""
    return status == 429 or (status == 503 and (is_idempotent or _INFERENCE_ROUTE.search(path) is not None))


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
