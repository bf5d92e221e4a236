"""Who looks at the dashboard, and which tenants and services that covers. This module does no I/O."""

from collections.abc import Mapping
from dataclasses import dataclass

from trimtab_gateway.request.headers import ACCESS_HEADER, ADMIN_HEADER, TENANT_HEADER, Request
from trimtab_gateway.services.access import find_usable_models
from trimtab_gateway.services.directory import Directory
from trimtab_gateway.services.service import Service


@dataclass(frozen=True, slots=True)
class Viewer:
    """The scope of one reading. Figures are built for it, and never taken from everyone's and then redacted.

    Attributes:
        tenant: the only one whose requests and jobs it sees; None for all.
        models: the grant `models` of its key; None if it may use all.
        is_operator: whether it sees the ids and errors of jobs.
    """

    tenant: str | None = None
    models: list[str] | None = None
    is_operator: bool = True

    @classmethod
    def from_headers(cls, headers: Mapping[str, str], *, is_operator: bool) -> Viewer:
        """Read what Envoy says about the API key. Without a key, or with an administrator's, a viewer sees all."""
        is_admin = ADMIN_HEADER in headers and ACCESS_HEADER not in headers
        if is_admin or TENANT_HEADER not in headers:
            return cls(is_operator=is_operator)
        return cls(headers[TENANT_HEADER], Request(headers, has_body=False).allowed_models, is_operator)

    def covers(self, tenant: str | None) -> bool:
        """Return whether it sees a tenant's requests and jobs."""
        return self.tenant in (None, tenant)

    def list_services(self, directory: Directory) -> dict[Service, list[str]]:
        """Return the services that it sees, in the order of their policies, each with the models that it sees."""
        services = sorted(directory.all_services, key=lambda service: service.policy)
        models = {service: find_usable_models(directory, service, self.models) for service in services}
        return {service: sorted(names) for service, names in models.items() if names is not None}


EVERYONE = Viewer()
