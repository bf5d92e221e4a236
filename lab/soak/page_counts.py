"""Compares the counts on each gateway's dashboard with those of the clients."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any

from lab.soak.system import SCRAPE_TIMEOUT, System, credentials, viewer_of


@dataclass(frozen=True)
class Exchange:
    """One HTTP request that a client has sent to a service, and waited for.

    Attributes:
        is_certain: False if the gateway may not have seen it, or may have answered it just as its client left.
    """

    url: str
    service: str
    tenant: str
    started_at: float
    status: int
    is_certain: bool


async def find_miscounts(system: System, exchanges: list[Exchange]) -> list[str]:
    """Read each gateway's dashboard with each tenant's key, and describe the totals that differ from the clients'."""
    violations = []
    for url, metrics_url in zip(system.urls, system.metrics_urls, strict=True):
        page_url = metrics_url.removesuffix("/metrics") + "/trimtab/services"
        for tenant in system.plan.tenants:
            headers = credentials(viewer_of(tenant)) | {"X-Trimtab-Tenant": tenant}  # a metrics port checks no keys
            async with system.http.get(page_url, headers=headers, timeout=SCRAPE_TIMEOUT) as response:
                services = (await response.json())["services"]
            totals = {each["policy"].partition("/")[2]: each["totals"] for each in services}
            for service in system.plan.services:
                own = [
                    each for each in exchanges if (each.url, each.service, each.tenant) == (url, service.name, tenant)
                ]
                differences = compare(totals[service.name], own, system.last_restarts.get(url, (0.0, 0.0)))
                violations += [f"{url} {service.name} {tenant}: {text}" for text in differences]
    return violations


def compare(totals: Mapping[str, Any], exchanges: Iterable[Exchange], restart: tuple[float, float]) -> list[str]:
    """Compare one tenant's totals in one service. A request during the gateway's last restart may count, or not."""
    stopped_at, ready_at = restart
    possible = [each for each in exchanges if each.started_at >= stopped_at]
    certain = [each for each in possible if each.is_certain and each.started_at >= ready_at]
    figures = {
        "requests": (totals["requests"], len(certain), len(possible)),
        "failed or refused": (totals["failed"] + totals["refused"], _count_failed(certain), _count_failed(possible)),
    }
    return [
        f"{shown} {name}, but the clients have counted {least} to {most}"
        for name, (shown, least, most) in figures.items()
        if not least <= shown <= most
    ]


def _count_failed(exchanges: Iterable[Exchange]) -> int:
    return sum(each.status != HTTPStatus.OK for each in exchanges)
