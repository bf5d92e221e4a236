"""Who has sent a request, and whose jobs, files and batches they may see and change."""

from dataclasses import dataclass
from http import HTTPStatus

from aiohttp import web

from trimtab_gateway.jobs.errors import ApiError
from trimtab_gateway.jobs.options import JobOptions
from trimtab_gateway.request.headers import ACCESS_HEADER, ADMIN_HEADER, TENANT_HEADER


@dataclass(frozen=True, slots=True)
class Caller:
    """The rights of a request.

    Attributes:
        tenant: the owner of what it creates; "" without API keys.
        is_operator: whether it may pause queues.
        is_admin: whether it covers all tenants.
    """

    tenant: str
    is_operator: bool = False
    is_admin: bool = False

    @property
    def owners(self) -> frozenset[str] | None:
        """The owners that it covers, or None for all."""
        if self.is_admin:
            return None
        return frozenset({self.tenant})

    def covers(self, owner: str) -> bool:
        """Return whether it may see and change what belongs to this owner."""
        return self.owners is None or owner in self.owners


def caller_of(request: web.Request, options: JobOptions) -> Caller:
    """Return the caller, as Envoy has authenticated it.

    Without keys, an operator covers no tenant in a shared Redis, because other gateways there may have keys.
    """
    if not options.has_api_keys:
        is_operator = options.operators.includes(request.headers, request.remote or "")
        return Caller("", is_operator, is_admin=is_operator and bool(options.state_dir))
    is_admin = ADMIN_HEADER in request.headers and ACCESS_HEADER not in request.headers
    return Caller(request.headers[TENANT_HEADER], is_operator=is_admin, is_admin=is_admin)


def authorize_listing(request: web.Request, options: JobOptions) -> Caller:
    """Return the caller of a route that needs no id. Raise `ApiError` unless it is an operator, or a key limits it."""
    caller = caller_of(request, options)
    if not (options.has_api_keys or caller.is_operator):
        message = (
            f"This route is for operators, and you are not one under --jobs-operators {options.operators}. "
            "Start the gateway with --jobs-operators local to admit direct calls to localhost, "
            "unless a proxy on its machine forwards other people's calls. "
            "You can also use `trimtab queue`, or --api-keys-file."
        )
        raise ApiError(HTTPStatus.FORBIDDEN, "permission_denied", message)
    return caller
