"""A listed server whose models are unknown, which keeps the gateway from guessing. This module is pure."""

from dataclasses import dataclass
from http import HTTPStatus

from trimtab_gateway.request.answer import Answer, error

RETRY_AFTER_SECONDS = 5
"""A little more than the interval at which such a server is inspected."""


@dataclass(frozen=True, slots=True)
class Unidentified:
    """One server that may have any model which the others do not list.

    Attributes:
        problem: why its models could not be read; empty if it has given no reason.
        listed_models: those of the other servers.
        is_blank: whether it answers without any known page, as both a plain server and a tunnel do.
    """

    endpoint: str
    problem: str
    listed_models: frozenset[str]
    is_blank: bool

    def refuse(self, quoted_model: str) -> Answer:
        """Build the 503 for a request that names an unlisted model."""
        reason = f" ({self.problem})" if self.problem else ""
        message = (
            f"No server lists the model {quoted_model}, but {self.endpoint} may have it, and is not identified "
            f"yet{reason}. Start that server, remove it from the list, or request a listed model. "
            "If it is a replica, name its service, as in `trimtab serve NAME=URL,URL`."
        )
        return error(HTTPStatus.SERVICE_UNAVAILABLE, message, "no_server", retry_after_seconds=RETRY_AFTER_SECONDS)
