"""Decides which server a request's names bind it to. It never guesses between two. This module is pure."""

from collections.abc import Sequence
from http import HTTPStatus

from trimtab_gateway.follow_ups.bindings import Binding
from trimtab_gateway.pool.health_check import REFUSED
from trimtab_gateway.pool.pool import Pool
from trimtab_gateway.pool.server import Tier
from trimtab_gateway.pool.upstream import IP_SUFFIX
from trimtab_gateway.request.answer import Answered, error
from trimtab_gateway.request.headers import Holder, Request
from trimtab_gateway.request.ids import ids_in_url

HOLDER_GONE = error(
    HTTPStatus.GONE, "The server that had this request's task or file is gone. Submit the work again.", "state_lost"
)
HOLDER_DOWN = error(
    HTTPStatus.SERVICE_UNAVAILABLE,
    "The server that has this request's task or file is down. Try again, or submit the work again.",
    "state_unavailable",
    retry_after_seconds=1,
)
_AMBIGUOUS = error(
    HTTPStatus.CONFLICT,
    "The gateway cannot tell which server has this request's task or files. "
    "Send the same X-Session-Id header with all requests that belong together.",
    "ambiguous_state",
)
_NOT_FOUND = error(HTTPStatus.NOT_FOUND, "Nothing with this id exists for this API key.", "not_found")


def is_up(pool: Pool, holder: str) -> bool:
    """Return whether an engine or a server can take new work."""
    found = pool.members.engine(holder) or pool.members.by_endpoint.get(holder)
    return found is not None and bool(found.address) and found.tier is not Tier.DOWN


def _is_reachable(pool: Pool, holder: str) -> bool:
    """Return whether an engine or a server can answer a follow-up."""
    return is_up(pool, holder) or is_draining(pool, holder)


def is_draining(pool: Pool, holder: str) -> bool:
    """Return whether an engine or a server can answer follow-ups, but takes no new work."""
    return any(engine.tier is not Tier.DOWN for engine in pool.members.draining_engines(holder))


def relocate(pool: Pool, key: str, binding: Binding) -> Binding:
    """Return an id's binding, corrected if its holder's host name has passed to another server since."""
    successor = pool.members.by_endpoint.get(binding.holders[0])
    if successor is None or len(binding.holders) > 1:
        return binding
    for endpoint, server in pool.members.draining.items():
        had_name = endpoint.startswith(successor.endpoint + IP_SUFFIX)
        if had_name and server.results.has_issued(key) and not successor.results.has_issued(key):
            return binding._replace(holders=(endpoint,))
    return binding


def check_owner(request: Request, ids: Sequence[Binding]) -> None:
    """Raise `Answered` if an application's key uses another tenant's id."""
    if request.is_application and any(binding.owner not in ("", request.owner) for binding in ids):
        raise Answered(_NOT_FOUND)


def holder_of_ids(
    pool: Pool, request: Request, ids: Sequence[Binding], url_ids: Sequence[Binding], session: str
) -> Holder | None:
    """Return the server that has issued a request's ids, or None if any may answer. Raise `Answered` if none may.

    Args:
        url_ids: those in its URL, which outrank those in its body.
        session: the server of the request's session; empty if it has none.
    """
    if described := [binding for binding in ids if not binding.route]:
        holder = _common_holder(described, session)
        if not pool.routes.state.may_be_shared:
            return _require(pool, holder)
        return Holder(holder) if _is_reachable(pool, holder) else None
    # What several servers have issued is a constant or in a shared database, so it binds nothing.
    unique = [binding for binding in ids if len(binding.holders) == 1]
    is_work = _is_work(pool, request)
    usable = [binding for binding in unique if binding.binds_work or not is_work]
    usable = [binding for binding in usable if binding in url_ids] or usable
    usable = [binding for binding in usable if binding.binds_work] or usable
    holders = {binding.holders[0] for binding in usable}
    if len(holders) != 1:
        return None
    holder = holders.pop()
    engine = pool.members.engine(holder)
    if engine is not None and is_work and engine.is_failing:
        return None
    # A task that blocks its server's event loop also fails the probe. If Envoy cannot connect, it tries another.
    is_worth_waiting = engine is not None and not is_work and engine.server.health.probe_error != REFUSED
    return Holder(holder) if is_worth_waiting or _is_reachable(pool, holder) else None


def _is_work(pool: Pool, request: Request) -> bool:
    """Return whether a request starts new work. A GET with an id in its path may be a slow download."""
    classification = pool.routes.classify(request)
    if not (classification.is_inference and request.is_read):
        return classification.is_inference
    return classification.history is not None and classification.history.is_slow and not ids_in_url(request.path)


def holder_of_files(pool: Pool, files: Sequence[Binding], session: str) -> Holder | None:
    """Return the server that has a request's files, or None if any may answer. Raise `Answered` if none may."""
    if not pool.routes.state.files_collide:  # equal names are equal files, so any holder is right
        common = _common_holders(files)
        if files and not common:
            raise Answered(_AMBIGUOUS)
        return (
            _require(pool, max(common, key=lambda each: (_is_reachable(pool, each), each == session)))
            if files
            else None
        )
    if files or session:
        return _require(pool, _common_holder(files, session) if files else session)
    if len(pool.members.by_endpoint) > 1:
        raise Answered(_AMBIGUOUS)
    return None


def _common_holders(bindings: Sequence[Binding]) -> list[str]:
    """Return the servers that have issued all of these names."""
    return [each for first in bindings[:1] for each in first.holders if all(each in b.holders for b in bindings)]


def _common_holder(bindings: Sequence[Binding], session: str) -> str:
    """Return the one server that has issued all of these names. Only a session decides between several."""
    common = _common_holders(bindings)
    if session in common:
        return session
    if len(common) != 1:
        raise Answered(_AMBIGUOUS)
    return common[0]


def _require(pool: Pool, holder: str) -> Holder:
    """Return the only server that may answer, or raise `Answered` if it is lost."""
    if _is_reachable(pool, holder):
        return Holder(holder, is_required=True)
    exists = pool.members.engine(holder) or holder in pool.members.by_endpoint or pool.members.draining_engines(holder)
    raise Answered(HOLDER_DOWN if exists else HOLDER_GONE)
