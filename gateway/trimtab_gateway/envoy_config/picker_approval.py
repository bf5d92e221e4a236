"""The filter that stops a request which only the picker can allow, if the picker has not seen it.

Envoy otherwise routes by itself while the picker is down, and it knows neither a server's profile nor a body's model.
"""

from collections.abc import Iterable, Sequence
from typing import Any

from trimtab_gateway.envoy.replies import REQUEST_ID
from trimtab_gateway.envoy_config.config import extension
from trimtab_gateway.profiles.routes import Route
from trimtab_gateway.request.headers import ACCESS_HEADER, MODELS_HEADER
from trimtab_gateway.services.directory import PATH_PREFIX

APPROVAL_FILTER = "picker_approval"
_ODD_SPELLING = r"[^?]*(%|;|\\|//|/\./).*"
"""A path that a server may read as another route than the one that it matches here."""
_ERROR = {
    "message": "The gateway cannot check this request against the API key's role now. Try again.",
    "type": "server_error",
    "param": None,
    "code": "picker_unavailable",
}


def approval_filter(guarded_routes: Sequence[Route]) -> dict[str, Any]:
    """Build the filter, which goes after the picker's. Given any routes, an application gets only the open ones."""
    needs_approval: list[dict[str, Any]] = [_has_header(MODELS_HEADER)]
    if guarded_routes:
        is_open = _any_of(route for route in guarded_routes if not route.needs_admin)
        is_closed = _any_of(route for route in guarded_routes if route.needs_admin and not route.on_any_server)
        is_unsafe = {"or_rules": {"rules": [{"not_rule": is_open}, is_closed, _matches(":path", _ODD_SPELLING)]}}
        needs_approval.append(_all(_has_header(ACCESS_HEADER), is_unsafe))
    routed = {"filter": "envoy.lb", "path": [{"key": REQUEST_ID}], "value": {"present_match": True}}
    is_approved = {"sourced_metadata": {"metadata_matcher": routed}}
    denied = _all({"not_rule": is_approved}, {"or_rules": {"rules": needs_approval}})
    rules = {"action": "DENY", "policies": {APPROVAL_FILTER: {"permissions": [denied], "principals": [{"any": True}]}}}
    return extension(APPROVAL_FILTER, "extensions.filters.http.rbac.v3.RBAC", rules=rules)


def refusal_mapper() -> dict[str, Any]:
    """Build the rule that turns the filter's 403 into a 503, which clients retry."""
    is_refusal = extension(
        "envoy.access_loggers.extension_filters.cel",
        "extensions.access_loggers.filters.cel.v3.ExpressionFilter",
        expression="response.code_details.startsWith('rbac_access_denied')",
    )
    body = {"json_format": {"error": _ERROR}}
    return {"filter": {"extension_filter": is_refusal}, "status_code": 503, "body_format_override": body}


def _any_of(routes: Iterable[Route]) -> dict[str, Any]:
    """Build a rule that holds if a request has one of these routes. A catch-all would also match other services."""
    patterns = (
        pattern for route in routes for pattern in route.patterns if route.needs_admin or "/**" not in pattern.paths
    )
    rules = [
        _all(
            _matches(":method", "|".join(pattern.methods)),
            _matches(":path", rf"(?i)({PATH_PREFIX}[\w.-]+)?{pattern.regex}(\?.*)?"),
        )
        for pattern in patterns
    ]
    return {"or_rules": {"rules": rules}} if rules else {"not_rule": {"any": True}}


def _all(*rules: dict[str, Any]) -> dict[str, Any]:
    """Build a rule that holds if all of these do."""
    return {"and_rules": {"rules": list(rules)}}


def _has_header(name: str) -> dict[str, Any]:
    """Build a rule that holds if a header is present."""
    return {"header": {"name": name, "present_match": True}}


def _matches(name: str, pattern: str) -> dict[str, Any]:
    """Build a rule for a header's whole value."""
    return {"header": {"name": name, "string_match": {"safe_regex": {"regex": pattern}}}}
