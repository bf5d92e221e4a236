"""API keys on the listener. Envoy checks them before any other filter runs, so the picker need not be alive."""

import logging
from collections.abc import Callable
from copy import deepcopy
from pathlib import Path
from secrets import token_hex
from typing import Any
from urllib.parse import quote

from trimtab_gateway.envoy_config.config import (
    DISABLED,
    EXT_PROC,
    EnvoyConfig,
    extension,
    forward_to_picker,
    lua_filter,
    message,
    named,
)
from trimtab_gateway.envoy_config.key_file import ADMIN, Key, KeyFile, decode, is_cut_off, parse_keys
from trimtab_gateway.envoy_config.picker_approval import approval_filter, refusal_mapper
from trimtab_gateway.envoy_config.watched_files import WatchedFiles
from trimtab_gateway.profiles.catalog import Profiles, shipped_profiles
from trimtab_gateway.profiles.patterns import METHODS
from trimtab_gateway.profiles.routes import Route
from trimtab_gateway.request.headers import ACCESS_HEADER, MODELS_HEADER, TENANT_HEADER

CREDENTIALS_FILTER = "credentials.lua"
KEYS_FILTER = "api_keys"
ACCESS_FILTER = "access.lua"
BUFFER_FILTER = "exempt_buffer"
KEY_HEADER = "x-trimtab-key"
EXEMPT_BUFFER_BYTES = 65536
"""Bounds the memory for the body of a request that must have none."""
EMPTY_FILE_READS = 8
"""With a read every half second, how long a file must stay empty to revoke all keys."""
MAX_LOGGED_PROBLEMS = 10
"""Keeps a file in which every line is invalid from flooding the log."""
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

log = logging.getLogger("gateway")


class ApiKeys(WatchedFiles):
    """Requires a key from a file, names its tenant in `x-trimtab-tenant`, and applies its role.

    Args:
        guarded_routes: returns `Shared.guarded_routes`.
    """

    checks_api_keys = True

    def __init__(
        self,
        flag: str,
        path: Path,
        guarded_routes: Callable[[], tuple[Route, ...] | None] = lambda: None,
        profiles: Profiles | None = None,
    ) -> None:
        self._file: KeyFile | None = None
        self._guarded_routes = guarded_routes
        self._profiles = profiles or shipped_profiles()
        self._published_routes: tuple[Route, ...] = ()
        self._published_clients: dict[str, str] = {}
        super().__init__(flag, path)

    def load(self, contents: list[bytes]) -> None:
        """Adopt the keys of the file. Once the gateway runs, an invalid line costs only its own key."""
        text = decode(contents[0])
        previous = self._file
        if previous is not None and is_cut_off(text, previous):
            raise ValueError("its last line may be truncated")
        file = parse_keys(text, previous)
        if not (file.keys or file.problems):
            file.problems.append("it has no keys; expected lines of the form `TENANT KEY`")
        if file.problems and previous is None:
            raise ValueError(file.problems[0])
        self._file = file
        if file.problems:
            where = f"{self.flag} {self.paths[0]}"
            problems = "; ".join(file.problems[:MAX_LOGGED_PROBLEMS])
            log.warning("%s: %s. Only the keys on valid lines work: %d", where, problems, len(file.keys))

    def reads_to_settle(self, contents: list[bytes] | str) -> int:
        """Wait longer for an empty file, because a shell empties it before the program that writes it has started."""
        return EMPTY_FILE_READS if contents == [b""] else super().reads_to_settle(contents)

    def publish(self, config: EnvoyConfig) -> object:
        """Write the filter that checks the keys. Replacing it affects only new requests."""
        keys = self._file.keys if self._file else {}
        clients = {secret: _describe_client(key) for secret, key in keys.items()}
        try:
            return self._publish_clients(config, clients)
        except OSError:
            # On a full disk, new keys must not delay a revocation. The unchanged ones fit into the reserved space.
            unchanged = dict(clients.items() & self._published_clients.items())
            if unchanged != self._published_clients:
                self._publish_clients(config, unchanged)
            raise

    def _publish_clients(self, config: EnvoyConfig, clients: dict[str, str]) -> object:
        """Write the filter, given the client of each key."""
        credentials = [{"key": secret, "client": client} for secret, client in clients.items()]
        if not credentials:  # a random key matches no request, so the filter refuses all of them
            credentials = [{"key": token_hex(32), "client": "placeholder"}]
        http_filter = extension(
            KEYS_FILTER,
            "extensions.filters.http.api_key_auth.v3.ApiKeyAuth",
            credentials=credentials,
            key_sources=[{"header": KEY_HEADER}],
            forwarding={"header": TENANT_HEADER, "hide_credentials": True},
        )
        entry = config.write_filter(http_filter, reserves_space=True)
        self._published_clients = clients
        return entry

    def refresh(self, config: EnvoyConfig) -> None:
        """Follow the file, and the profiles of the servers."""
        super().refresh(config)
        if self._routes_to_guard() != self._published_routes:
            self._publish_approval(config)

    def _routes_to_guard(self) -> tuple[Route, ...]:
        """Return the routes by which Envoy applies the roles without the picker. Unknown servers may be LLMs."""
        if (routes := self._guarded_routes()) is not None:
            return routes
        llm_routes = self._profiles.routes_for(frozenset({self._profiles.openai})).routes
        return tuple(route for route in llm_routes if route.is_listed)

    def _publish_approval(self, config: EnvoyConfig) -> object:
        """Write the filter for requests that the picker has not seen."""
        routes = self._routes_to_guard()
        entry = config.write_filter(approval_filter(routes))
        self._published_routes = routes
        return entry

    def edit(self, config: EnvoyConfig) -> None:
        """Add the filters, the exempt routes and the JSON errors."""
        config.add_http_filter(_script(ACCESS_FILTER, _describe_commands(self._profiles)))
        config.add_http_filter(self.publish(config))
        config.add_http_filter(_script(CREDENTIALS_FILTER))
        buffer = extension(BUFFER_FILTER, _BUFFER, max_request_bytes=EXEMPT_BUFFER_BYTES)
        config.add_http_filter({**buffer, "disabled": True})
        config.allow_large_patterns()
        approval = self._publish_approval(config)
        for host in config.virtual_hosts:
            default_route = host["routes"][-1]
            host["routes"][:0] = [_exempt_route(default_route, match) for match in EXEMPT_MATCHES]
        for manager in config.connection_managers:
            filters = manager["http_filters"]
            filters.insert(filters.index(named(filters, EXT_PROC)) + 1, approval)
            forward_to_picker(manager, ACCESS_HEADER, MODELS_HEADER)
            mappers = manager.setdefault("local_reply_config", {}).setdefault("mappers", [])
            mappers[:0] = [_refusal_mapper(), refusal_mapper()]


def protect_status_route(route: Any, grant: str) -> None:
    """Require a grant on a read-only route that skips all filters, and have browsers ask for a key as a password."""
    for name in (CREDENTIALS_FILTER, KEYS_FILTER, ACCESS_FILTER):
        del route["typed_per_filter_config"][name]
    _mark_route(route, "accepts_password")
    route["metadata"]["filter_metadata"][ACCESS_FILTER] = {"page_grant": grant}
    route["response_headers_to_add"] = [_header("www-authenticate", 'Basic realm="Trimtab"')]


def _describe_client(key: Key) -> str:
    """Return a key's tenant, followed by its role. `access.lua` splits this."""
    if ADMIN in key.grants:
        return f"{key.tenant} {ADMIN}"
    models = ",".join(quote(name, safe="") for name in key.models)
    return f"{key.tenant} {','.join(['application', *sorted(key.grants)])} {models}".rstrip()


def _describe_commands(profiles: Profiles) -> str:
    """Return the Lua table of the commands that `access.lua` refuses, by method. `*` stands for all methods."""
    by_method: dict[str, list[str]] = {"*": []}
    for route in profiles.commands_of_any_server():
        for pattern in route.patterns:
            for method in ["*"] if set(METHODS) <= set(pattern.methods) else pattern.methods:
                by_method.setdefault(method, []).extend(f"'^{path}/'" for path in pattern.lua_patterns())
    rows = (f"['{method}'] = {{ {', '.join(paths)} }}" for method, paths in by_method.items())
    return f"local COMMANDS = {{ {', '.join(rows)} }}\n"


def _script(name: str, prelude: str = "") -> dict[str, Any]:
    """Build a Lua filter that sees the route which has chosen the filters."""
    http_filter = lua_filter(name, prelude)
    http_filter["typed_config"]["clear_route_cache"] = False
    return http_filter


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
