"""What the picker tells the process that stores and forwards jobs. This module does no I/O."""

from collections.abc import Iterator
from http import HTTPStatus
from math import inf
from typing import Any

from trimtab_gateway.pool.server import Tier
from trimtab_gateway.request.answer import Answer
from trimtab_gateway.request.headers import Request
from trimtab_gateway.services.directory import Directory
from trimtab_gateway.services.lookup import Destination
from trimtab_gateway.services.service import Service


def name_service(destination: Destination, request: Request) -> Answer:
    """Build the answer to a request that only asks which service would get it, and whether another might instead."""
    is_certain = destination.answer is None and not request.has_several_services
    return Answer(HTTPStatus.OK, {"policy": destination.service.policy, "is_certain": is_certain})


def describe_services(directory: Directory) -> Iterator[list[dict[str, Any]]]:
    """Yield one list of all services, for `read_on_loop`. This does not count as a use of any of them."""
    yield [_describe(service, directory) for service in directory]


def accepts_jobs(service: Service) -> bool:
    """Return whether a service has a queue of jobs: its policy asks for one, or it has no policy."""
    return service.pool.settings.jobs is not None or not service.pool.state.expects_ranking


def _describe(service: Service, directory: Directory) -> dict[str, Any]:
    """Return whether a service takes jobs, and how many at once."""
    pool = service.pool
    model_client = directory.shared.model_client
    return {
        "policy": service.policy,
        "names": directory.given_names_of(service),
        "accepts_jobs": accepts_jobs(service),
        "servers": len(pool.servers),
        "healthy_servers": sum(server.tier < Tier.DOWN for server in pool.servers),
        "has_unidentified_servers": any(each.inspection and each.inspection.is_provisional for each in pool.servers),
        "models": directory.models_of(service),
        "job_slots": 0 if _awaits_profile(service) else service.hold_queue.job_slots,
        "swapping": describe_swapping(service),
        "needs_key": any(model_client.needs_key(server.upstream) for server in pool.servers),
    }


def _awaits_profile(service: Service) -> bool:
    """Return whether no server has been looked at while it was ready, so that a job's response could not be checked."""
    are_pending = all(server.inspection and server.inspection.is_pending for server in service.pool.servers)
    return are_pending or service.discovery.awaits_first_look


def describe_swapping(service: Service) -> dict[str, Any] | None:
    """Return the fields of `jobs.services.Swapping`; None if no server has to evict a model for another."""
    pool = service.pool
    if not pool.may_swap_models:
        return None
    queue = service.hold_queue
    slots = queue.jobs.slots_by_engine(queue.terms.job_rules)
    models_per_server = min((engine.server.model_cache.size for engine in slots), default=inf)
    if models_per_server == inf:
        return None
    return {
        "load_seconds": pool.load_time.expected_seconds if pool.swaps_models else 0.0,
        "models_per_server": int(models_per_server),
        "servers": [(next(iter(engine.server.model_cache.held), None), count) for engine, count in slots.items()],
    }
