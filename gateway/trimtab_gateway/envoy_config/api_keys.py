"""API keys on the listener. Envoy checks them before any other filter runs, so the picker need not be alive."""

from __future__ import annotations

from copy import deepcopy
from pathlib import Path
from typing import Any

from trimtab_gateway.envoy_config.config import DISABLED, EnvoyConfig, extension, lua_filter, message
from trimtab_gateway.envoy_config.key_file import parse_keys
from trimtab_gateway.envoy_config.watched_files import WatchedFiles
from trimtab_gateway.request.headers import TENANT_HEADER

CREDENTIALS_FILTER = "credentials.lua"
KEYS_FILTER = "api_keys"
BUFFER_FILTER = "exempt_buffer"
KEY_HEADER = "x-trimtab-key"
EXEMPT_BUFFER_BYTES = 65536
"""Bounds the memory for the body of a request that must have none."""
_BUFFER = "extensions.filters.http.buffer.v3.Buffer"
_HEALTH_METHODS = {"name": ":method", "string_match": {"safe_regex": {"regex": "GET|HEAD"}}}
_PREFLIGHT = (
    {"name": ":method", "string_match": {"exact": "OPTIONS"}},
    {"name": "origin", "present_match": True},
    {"name": "access-control-request-method", "present_match": True},
)
_NO_PAYLOAD = (
    {"name": "upgrade", "present_match": False},
    {"name": "content-length", "string_match": {"safe_regex": {"regex": "0?"}}, "treat_missing_header_as_empty": True},
)
EXEMPT_MATCHES = (
    {"path": "/health", "headers": [_HEALTH_METHODS, *_NO_PAYLOAD]},
    {"prefix": "/", "headers": [*_PREFLIGHT, *_NO_PAYLOAD]},
)
"""The requests that need no key. Paths are not normalized, so any other spelling of /health needs one."""
_ERROR = {
    "message": "The API key is missing or invalid. Send it in the header Authorization: Bearer KEY, or in X-Api-Key.",
    "type": "invalid_request_error",
    "param": None,
    "code": "invalid_api_key",
}


class ApiKeys(WatchedFiles):
    """Requires a key from a file, and names its tenant in `x-trimtab-tenant`."""

    checks_api_keys = True

    def __init__(self, flag: str, path: Path) -> None:
        self._tenants: dict[str, str] = {}
        super().__init__(flag, path)

    def load(self, contents: list[bytes]) -> None:
        """Adopt the keys of the file."""
        self._tenants = parse_keys(contents[0], self._tenants)

    def publish(self, config: EnvoyConfig) -> object:
        """Write the filter that checks the keys. Replacing it affects only new requests."""
        http_filter = extension(
            KEYS_FILTER,
            "extensions.filters.http.api_key_auth.v3.ApiKeyAuth",
            credentials=[{"key": key, "client": tenant} for key, tenant in self._tenants.items()],
            key_sources=[{"header": KEY_HEADER}],
            forwarding={"header": TENANT_HEADER, "hide_credentials": True},
        )
        return config.write_filter(http_filter)

    def edit(self, config: EnvoyConfig) -> None:
        """Add the filters, the exempt routes and the JSON error."""
        config.add_http_filter(self.publish(config))
        credentials = lua_filter(CREDENTIALS_FILTER)
        credentials["typed_config"]["clear_route_cache"] = False  # it must see the route that has chosen the filters
        config.add_http_filter(credentials)
        buffer = extension(BUFFER_FILTER, _BUFFER, max_request_bytes=EXEMPT_BUFFER_BYTES)
        config.add_http_filter({**buffer, "disabled": True})
        for host in config.virtual_hosts:
            default_route = host["routes"][-1]
            host["routes"][:0] = [_exempt_route(default_route, match) for match in EXEMPT_MATCHES]
        for manager in config.connection_managers:
            manager.setdefault("local_reply_config", {}).setdefault("mappers", []).insert(0, _refusal_mapper())


def protect_status_route(route: Any) -> None:
    """Check keys on a read-only route that skips all filters, and have browsers ask for one as a password."""
    for name in (CREDENTIALS_FILTER, KEYS_FILTER):
        del route["typed_per_filter_config"][name]
    _mark_route(route, "accepts_password")
    route["response_headers_to_add"] = [_header("www-authenticate", 'Basic realm="Trimtab"')]


def _exempt_route(default_route: Any, match: Any) -> Any:
    """Return a copy of the default route that needs no key."""
    route = {**deepcopy(default_route), "match": match}
    filters = route.setdefault("typed_per_filter_config", {})
    filters[KEYS_FILTER] = DISABLED
    filters[BUFFER_FILTER] = message(f"{_BUFFER}PerRoute", buffer={"max_request_bytes": EXEMPT_BUFFER_BYTES})
    _mark_route(route, "is_exempt")
    return route


def _mark_route(route: Any, name: str) -> None:
    """Set a flag on a route for `credentials.lua`."""
    route.setdefault("metadata", {}).setdefault("filter_metadata", {})[CREDENTIALS_FILTER] = {name: True}


def _refusal_mapper() -> dict[str, Any]:
    """Build the rule that turns Envoy's 401 into OpenAI's error, which any origin may read."""
    is_401 = {"status_code_filter": {"comparison": {"value": {"default_value": 401, "runtime_key": "trimtab.401"}}}}
    has_no_tenant = {"header_filter": {"header": {"name": TENANT_HEADER, "present_match": False}}}
    return {
        "filter": {"and_filter": {"filters": [is_401, has_no_tenant]}},
        "body_format_override": {"json_format": {"error": _ERROR}},
        "headers_to_add": [_header("www-authenticate", "Bearer"), _header("access-control-allow-origin", "*")],
    }


def _header(name: str, value: str) -> dict[str, Any]:
    """Build a header to add to a response."""
    return {"header": {"key": name, "value": value}}
