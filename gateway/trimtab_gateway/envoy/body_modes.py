"""How a proxy sends bodies to the picker."""

from dataclasses import dataclass
from functools import lru_cache

STREAMED = 1
"""The body mode in which the proxy routes a request without waiting for the answer to its body."""
FULL_DUPLEX_STREAMED = 4
"""The body mode in which the processor must echo each chunk."""


@dataclass(frozen=True, slots=True)
class BodyModes:
    """The proxy's body modes. If it does not announce them, those of the Inference Extension are assumed."""

    request: int = FULL_DUPLEX_STREAMED
    response: int = FULL_DUPLEX_STREAMED
    are_announced: bool = False

    def must_echo(self, body: str) -> bool:
        """Return whether the chunks of `request_body` or `response_body` must be returned to the proxy."""
        return (self.request if body == "request_body" else self.response) == FULL_DUPLEX_STREAMED


@lru_cache
def announced_modes(request: int, response: int) -> BodyModes:
    """Return the modes that a proxy has announced, which are the same for all its requests."""
    return BodyModes(request, response, are_announced=True)
