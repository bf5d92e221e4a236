"""The filter that stops a request which only the picker can allow, if the picker has not seen it.

Envoy otherwise routes by itself while the picker is down, and it knows neither a server's kind nor a body's model.
"""

from __future__ import annotations

from typing import Any

from trimtab_gateway.envoy.replies import REQUEST_ID
from trimtab_gateway.envoy_config.config import extension
from trimtab_gateway.request.access import APPLICATION_REQUESTS
from trimtab_gateway.request.headers import ACCESS_HEADER, MODELS_HEADER
from trimtab_gateway.services.directory import PATH_PREFIX

APPROVAL_FILTER = "picker_approval"
_ERROR = {
    "message": "The gateway cannot check this request against the API key's role now. Try again.",
    "type": "server_error",
    "param": None,
    "code": "picker_unavailable",
}


def approval_filter(*, may_reach_llm: bool) -> dict[str, Any]:
    """Build the filter, which goes after the picker's."""
    needs_approval: list[dict[str, Any]] = [_has_header(MODELS_HEADER)]
    if may_reach_llm:
        listed = [
            _all(_matches(":method", methods), _matches(":path", rf"({PATH_PREFIX}[\w.-]+)?({paths})/?(\?.*)?"))
            for methods, paths in APPLICATION_REQUESTS
        ]
        needs_approval.append(_all(_has_header(ACCESS_HEADER), {"not_rule": {"or_rules": {"rules": listed}}}))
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


def _all(*rules: dict[str, Any]) -> dict[str, Any]:
    """Build a rule that holds if all of these do."""
    return {"and_rules": {"rules": list(rules)}}


def _has_header(name: str) -> dict[str, Any]:
    """Build a rule that holds if a header is present."""
    return {"header": {"name": name, "present_match": True}}


def _matches(name: str, pattern: str) -> dict[str, Any]:
    """Build a rule for a header's whole value."""
    return {"header": {"name": name, "string_match": {"safe_regex": {"regex": pattern}}}}
