"""Routes on which Envoy balances a service without the picker, in a file that Envoy watches.

Each is a copy of a shipped route with a narrower match, so it keeps that route's timeouts and retries.
"""

import logging
import re
from collections.abc import Iterator, Sequence
from copy import deepcopy
from typing import Any

from trimtab_gateway.envoy.eds import CONFIG_VERSION, DIRECT_CLUSTERS
from trimtab_gateway.envoy.replies import POOL, SERVER_HEADER
from trimtab_gateway.envoy_config.config import DISABLED, EXT_PROC, UPLOADS_FILTER, EnvoyConfig, message
from trimtab_gateway.envoy_config.feature import Feature
from trimtab_gateway.envoy_config.picker_approval import APPROVAL_FILTER
from trimtab_gateway.request.headers import SERVICE_HEADER
from trimtab_gateway.services.direct import PICKER_HEADERS, SMALL_BODY_LENGTH, DirectService
from trimtab_gateway.services.directory import PATH_PREFIX
from trimtab_gateway.services.service import Shared

OUTLIER_DETECTION = {
    "consecutive_5xx": 3,  # each return of a broken server costs this many requests
    "base_ejection_time": "30s",  # grows with each further ejection
    "max_ejection_percent": 34,  # bad requests or an overload make healthy servers fail too
    "always_eject_one_host": True,
}
BUFFER_LIMIT_BYTES = 1 << 20
"""The largest body that is kept for a retry. It is low because the picker does not account for this memory."""

_PICKER_FILTERS = (EXT_PROC, "envoy.filters.http.lua", "prefill.lua", "combine.lua")
_CONNECTION_FILTERS = ("connection_pool", "attempts.lua")
"""These need the picker's choice. Without it, each concurrent request would keep a connection to every server."""
_SKIPPED_UNTIL_REMATCHED = {
    EXT_PROC: message("extensions.filters.http.ext_proc.v3.ExtProcPerRoute", disabled=True),
    APPROVAL_FILTER: message("extensions.filters.http.rbac.v3.RBACPerRoute"),
}
"""Envoy chooses the filters before it checks the key. Unlike `DISABLED`, these let a key's role bring them back."""
_NOT_FOR_PICKER = [{"name": name, "present_match": False} for name in PICKER_HEADERS]
_NOT_PICKED = {"filter": "envoy.lb", "path": [{"key": POOL}], "value": {"present_match": True}, "invert": True}
"""Envoy matches the routes again when an upload ends, by which time the picker may have changed the path."""

log = logging.getLogger("gateway")


def _header(name: str, pattern: str, **options: bool) -> dict[str, Any]:
    """Build a matcher for a header's whole value."""
    return {"name": name, "string_match": {"safe_regex": {"regex": pattern}}, **options}


_UNDER_10_KB = _header("content-length", r"\d{1,4}")
_UNDER_1_MB = _header("content-length", SMALL_BODY_LENGTH)
_GET_WITHOUT_BODY = [_header(":method", "GET"), {"name": "content-length", "present_match": False}]


class DirectRoutes(Feature):
    """Moves the listener's routes into watched files, and adds a cluster with outlier detection."""

    def __init__(self, flag: str, shared: Shared, *, names_server: bool) -> None:
        self.flag = flag
        self._shared = shared
        self._names_server = names_server
        self._overrides: dict[str, Any] = {}
        self._tables: list[Any] = []  # the distinct route configurations, without direct routes

    def finish(self, config: EnvoyConfig) -> None:
        """Copy the finished clusters and routes, unless the configuration is one that Envoy cannot balance with."""
        managers = config.connection_managers
        has_pools = CONFIG_VERSION in config.root["node"].get("metadata", {})
        if not (has_pools and all("route_config" in manager for manager in managers)):
            log.warning("Envoy cannot balance without the picker; update --envoy-config from the shipped envoy.yaml")
            return
        for cluster in list(config.clusters):
            if name := DIRECT_CLUSTERS.get(cluster["name"]):
                copy = {"outlier_detection": OUTLIER_DETECTION, **deepcopy(cluster), "name": name}
                copy["per_connection_buffer_limit_bytes"] = 2 * BUFFER_LIMIT_BYTES  # holds the timed part of an upload
                config.clusters.append(copy)
        config.allow_large_patterns()
        self._overrides = _SKIPPED_UNTIL_REMATCHED if config.has_api_keys else {}
        for manager in managers:
            table = manager.pop("route_config")
            if table not in self._tables:
                self._tables.append(table)
            number = self._tables.index(table)
            manager["rds"] = {"route_config_name": f"routes-{number}", "config_source": self._write(config, number, ())}
        self._shared.publish_direct_routes = lambda services: self._publish(config, services)

    def _publish(self, config: EnvoyConfig, services: Sequence[DirectService]) -> None:
        """Replace the direct routes. Requests in progress keep theirs. May raise `OSError`."""
        for number in range(len(self._tables)):
            self._write(config, number, services)

    def _write(self, config: EnvoyConfig, number: int, services: Sequence[DirectService]) -> dict[str, Any]:
        """Write one route configuration with direct routes for these services, and return its config source."""
        table = self._tables[number]
        hosts = [{**host, "routes": list(self._routes(host["routes"], services))} for host in table["virtual_hosts"]]
        fields = {**table, "name": f"routes-{number}", "virtual_hosts": hosts}
        return config.write_resource(f"routes-{number}.json", message("config.route.v3.RouteConfiguration", **fields))

    def _routes(self, routes: Sequence[Any], services: Sequence[DirectService]) -> Iterator[Any]:
        """Yield each route after its copies, so that any other routes keep their precedence."""
        for route in routes:
            is_general = route["match"].get("prefix") == "/" and "typed_per_filter_config" not in route
            if is_general and route.get("route", {}).get("cluster") in DIRECT_CLUSTERS:
                for service in services:
                    yield from self._copies(route, service)
            yield route

    def _copies(self, route: Any, service: DirectService) -> Iterator[Any]:
        """Yield a route's copies for a service: one for each way to name it, and each kind of body."""
        for selector, rewrite in _selectors(service):
            for body, filters in _bodies(service, is_default_route=route["match"] == {"prefix": "/"}):
                match = route["match"]
                copy = {**route, "request_body_buffer_limit": BUFFER_LIMIT_BYTES}
                copy["metadata"] = {"filter_metadata": {UPLOADS_FILTER: {"buffer_limit_bytes": BUFFER_LIMIT_BYTES}}}
                copy["match"] = {
                    **match,
                    "headers": [*match.get("headers", ()), *body, *_NOT_FOR_PICKER, *selector],
                    "dynamic_metadata": [*match.get("dynamic_metadata", ()), _NOT_PICKED],
                }
                copy["route"] = {
                    **route["route"],
                    **rewrite,
                    "cluster": DIRECT_CLUSTERS[route["route"]["cluster"]],
                    "metadata_match": {"filter_metadata": {"envoy.lb": {POOL: service.pool}}},
                }
                skipped = (*filters, *_CONNECTION_FILTERS)
                copy["typed_per_filter_config"] = dict.fromkeys(skipped, DISABLED) | self._overrides
                if self._names_server:
                    header = {"header": {"key": SERVER_HEADER, "value": "%UPSTREAM_METADATA(trimtab:server)%"}}
                    copy["response_headers_to_add"] = [*route.get("response_headers_to_add", ()), header]
                yield copy


def _selectors(service: DirectService) -> Iterator[tuple[list[Any], dict[str, Any]]]:
    """Yield the header matchers of each way to select a service, and the change of the path that it needs."""
    path = rf"({service.paths})(\?.*)?" if service.paths else "/.*"
    unprefixed = [{"name": ":path", "string_match": {"prefix": PATH_PREFIX}, "invert_match": True}]
    if service.paths:
        unprefixed = [_header(":path", path)]
    if not service.names:
        yield (unprefixed if service.paths else []), {}
        return
    names = f"(?i:{'|'.join(map(re.escape, service.names))})"
    yield [_header(SERVICE_HEADER, names), *unprefixed], {}
    rewrite = {"pattern": {"regex": f"^{PATH_PREFIX}{names}/"}, "substitution": "/"}
    yield [_header(":path", f"{PATH_PREFIX}{names}{path}")], {"regex_rewrite": rewrite}


def _bodies(service: DirectService, *, is_default_route: bool) -> Iterator[tuple[list[Any], tuple[str, ...]]]:
    """Yield the header matchers of each kind of body that may skip the picker, and the filters that it skips."""
    if service.is_permanent:
        if is_default_route:  # timing the upload would cost more than proxying so small a request
            yield [_UNDER_10_KB], (*_PICKER_FILTERS, UPLOADS_FILTER)
        yield [], _PICKER_FILTERS
        return
    yield [_UNDER_1_MB], _PICKER_FILTERS  # larger uploads keep their retries and their share of the memory
    if is_default_route and not service.paths:
        yield _GET_WITHOUT_BODY, _PICKER_FILTERS
