"""The errors of the HTTP interface, in OpenAI's format."""

import math
from http import HTTPStatus

from aiohttp import web
from aiohttp.typedefs import Handler
from redis import exceptions as redis_errors

from trimtab.errors import IdReused, QueueFull, QueueUnavailable
from trimtab_common.jobs.operations import BadSelection
from trimtab_common.jobs.records import UnknownFormat
from trimtab_gateway.request.answer import error

RETRY_AFTER_SECONDS = 5
FREE_SPACE_ADVICE = (
    "Delete results or files, or wait until they expire. An operator can list them with `trimtab queue --list` and "
    "`trimtab queue --files`, and remove them with --delete."
)
LOADING_MESSAGE = "Redis is loading the stored jobs. Try again shortly."
STORAGE_ERRORS = (QueueUnavailable, redis_errors.RedisError)


class ApiError(Exception):
    """Ends a request with an error."""

    def __init__(self, status: int, code: str, message: str, *, retry_after_seconds: float | None = None) -> None:
        super().__init__(message)
        self.status = status
        self.code = code
        self.retry_after_seconds = retry_after_seconds

    def to_response(self) -> web.Response:
        """Build the HTTP response."""
        response = web.json_response(error(self.status, str(self), self.code).document, status=self.status)
        if self.retry_after_seconds is not None:
            response.headers["Retry-After"] = str(math.ceil(self.retry_after_seconds))
        return response


def invalid(message: str, code: str = "invalid_request") -> ApiError:
    """Build a 400."""
    return ApiError(HTTPStatus.BAD_REQUEST, code, message)


def not_found(kind: str) -> ApiError:
    """Build a 404, which is the same for another tenant's object as for one that never existed."""
    return ApiError(HTTPStatus.NOT_FOUND, "not_found", f"No such {kind}. It may have expired or been deleted.")


def too_large(message: str) -> ApiError:
    """Build a 413."""
    return ApiError(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, "too_large", message)


def full(message: str, retry_after_seconds: float = RETRY_AFTER_SECONDS) -> ApiError:
    """Build a 429."""
    return ApiError(HTTPStatus.TOO_MANY_REQUESTS, "queue_full", message, retry_after_seconds=retry_after_seconds)


def unavailable(message: str) -> ApiError:
    """Build a 503."""
    status = HTTPStatus.SERVICE_UNAVAILABLE
    return ApiError(status, "jobs_unavailable", message, retry_after_seconds=RETRY_AFTER_SECONDS)


def _explain_storage_error(failure: Exception) -> ApiError:
    """Build the response to a failure of Redis. The background tasks log its cause, which may name addresses."""
    if isinstance(failure, redis_errors.OutOfMemoryError):
        return full(f"Redis is at its maxmemory. {FREE_SPACE_ADVICE}")
    if isinstance(failure, redis_errors.BusyLoadingError):
        return unavailable(LOADING_MESSAGE)
    return unavailable("Redis is unavailable. Try again; an Idempotency-Key makes that safe for a job.")


@web.middleware
async def translate_errors(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Turn the exceptions of handlers and of the storage into responses."""
    try:
        return await handler(request)
    except ApiError as failure:
        refusal = failure
    except web.HTTPClientError as failure:
        refusal = ApiError(failure.status, "invalid_request", f"{failure.reason}.")
    except BadSelection as failure:
        refusal = invalid(f"Cannot select the jobs: {failure}.")
    except IdReused:
        message = "This Idempotency-Key was used for a different request. Give each job a key of its own."
        refusal = ApiError(HTTPStatus.UNPROCESSABLE_ENTITY, "idempotency_key_reused", message)
    except QueueFull as failure:
        refusal = full(f"Nothing was stored: {failure}.", failure.retry_after_seconds)
    except STORAGE_ERRORS as failure:
        refusal = _explain_storage_error(failure)
    except UnknownFormat as failure:
        refusal = unavailable(f"This gateway cannot read it: {failure}.")
    except ConnectionResetError:  # the client has left, which aiohttp would log with a traceback
        refusal = invalid("The connection was closed before the end of the body.")
    return refusal.to_response()
