"""The routes to the jobs process, and the listener through which that process runs each job.

The listener is a copy of the clients' one without TLS and keys, on a Unix socket. A job therefore takes the ordinary
path under its tenant's name and role, and no key has to be stored.
"""

from copy import deepcopy
from pathlib import Path
from typing import Any

from trimtab_gateway.envoy_config.api_keys import ACCESS_FILTER, BUFFER_FILTER, CREDENTIALS_FILTER, KEYS_FILTER
from trimtab_gateway.envoy_config.config import (
    DISABLED,
    LUA,
    UPLOADS_FILTER,
    EnvoyConfig,
    extension,
    forward_to_picker,
    message,
    named,
)
from trimtab_gateway.envoy_config.feature import Feature
from trimtab_gateway.envoy_config.origins import ORIGINS_FILTER
from trimtab_gateway.envoy_config.request_log import JOB_ID_HEADER
from trimtab_gateway.envoy_config.trusted_proxies import keep_forwarded_for
from trimtab_gateway.request.headers import ADMIN_HEADER, JOB_HEADER
from trimtab_gateway.request.operators import ENVOY_FORWARDING_HEADERS, PEER_HEADER

JOBS_PATH = "/trimtab/jobs"
CAUSE_HEADER = "x-trimtab-cause"
"""Tells the forwarder who made a response: Envoy's response flags, its response code details, and the server."""
MAX_WAIT_SECONDS = 300
"""The longest `Prefer: wait`."""
API_SOCKET = "jobs.sock"
ENVOY_SOCKET = "envoy.sock"
MAX_CONNECTIONS = 50_000
"""As for clients, because each one that waits for a job has a connection."""

_NAME = "jobs"
_MUTATION_TYPE = "extensions.http.early_header_mutation.header_mutation.v3.HeaderMutation"
_KEY_FILTERS = (CREDENTIALS_FILTER, KEYS_FILTER)
_METADATA = {"filter_metadata": {ACCESS_FILTER: {"is_jobs": True}}}
_IS_POST = {"name": ":method", "string_match": {"exact": "POST"}}
_NOT_PREFLIGHT = {"name": ":method", "string_match": {"exact": "OPTIONS"}, "invert_match": True}
_PREFERS_ASYNC = {"name": "prefer", "string_match": {"contains": "respond-async", "ignore_case": True}}
_MATCHES = (
    *({"path_separated_prefix": path, "headers": [_NOT_PREFLIGHT]} for path in (JOBS_PATH, "/v1/files", "/v1/batches")),
    {"prefix": "/", "headers": [_IS_POST, _PREFERS_ASYNC]},
)


class JobRoutes(Feature):
    """Connects Envoy and the jobs process.

    Attributes:
        socket_folder: holds both sockets, and must be private. By default, it is that of Envoy's configuration.
    """

    flag = "--jobs"

    def __init__(self, socket_folder: Path | None) -> None:
        self.socket_folder = socket_folder

    def finish(self, config: EnvoyConfig) -> None:
        """Copy the finished listener, and then add the routes, ahead of all others."""
        self.socket_folder = folder = self.socket_folder or config.folder
        config.root["static_resources"]["listeners"].append(_forwarder_listener(config, folder / ENVOY_SOCKET))
        config.clusters.append(_cluster(folder / API_SOCKET))
        mutations = [{"remove": name} for name in (JOB_HEADER, JOB_ID_HEADER, ADMIN_HEADER)]
        removal = extension(JOB_HEADER, _MUTATION_TYPE, mutations=mutations)
        for manager in config.connection_managers:
            manager.setdefault("early_header_mutation_extensions", []).append(removal)
            if not config.has_api_keys:
                _report_peer(manager)
            manager.setdefault("local_reply_config", {}).setdefault("mappers", []).insert(0, _unavailable_mapper())
            names = [entry["name"] for entry in manager["http_filters"][:-1]]
            skipped = {name: DISABLED for name in names if name not in (*_KEY_FILTERS, ACCESS_FILTER, ORIGINS_FILTER)}
            if UPLOADS_FILTER in skipped:
                skipped[UPLOADS_FILTER] = _add_response_script(named(manager["http_filters"], UPLOADS_FILTER))
            action = {"cluster": _NAME, "timeout": "0s"}
            route = {"route": action, "typed_per_filter_config": skipped, "metadata": _METADATA}
            routes = [{"match": match, **route} for match in _MATCHES]
            for host in manager["route_config"]["virtual_hosts"]:
                host["routes"][:0] = routes


def _add_response_script(uploads_filter: Any) -> dict[str, Any]:
    """Add a variant of the script that only protects refusals from a reset, and return a route's setting for it."""
    settings = uploads_filter["typed_config"]
    if not (source := settings.get("default_source_code", {}).get("inline_string")):
        return DISABLED
    settings.setdefault("source_codes", {})[_NAME] = {"inline_string": f"{source}\nenvoy_on_request = nil"}
    return message(f"{LUA}PerRoute", name=_NAME)


def _report_peer(manager: Any) -> None:
    """Set `PEER_HEADER` before Envoy changes any other header, and remove it on the routes to the servers."""
    parts = [
        "%DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT%",
        *(f"%REQ({name})%" for name in ENVOY_FORWARDING_HEADERS),
    ]
    header = {"header": {"key": PEER_HEADER, "value": " ".join(parts)}, "append_action": "OVERWRITE_IF_EXISTS_OR_ADD"}
    mutation = extension(PEER_HEADER, _MUTATION_TYPE, mutations=[{"append": header}])
    manager["early_header_mutation_extensions"].insert(0, mutation)
    for host in manager["route_config"]["virtual_hosts"]:
        for route in host["routes"]:
            if "typed_per_filter_config" not in route:  # the dashboard's route has one
                route.setdefault("request_headers_to_remove", []).append(PEER_HEADER)


def _forwarder_listener(config: EnvoyConfig, socket: Path) -> dict[str, Any]:
    """Build the listener for the forwarder, from the one for HTTP/1 clients."""
    network_filter = deepcopy(config.listener["filter_chains"][0]["filters"][0])
    manager = network_filter["typed_config"]
    filters = manager["http_filters"]
    filters[:] = [entry for entry in filters if entry["name"] not in (*_KEY_FILTERS, BUFFER_FILTER)]
    forward_to_picker(manager, JOB_HEADER)
    keep_forwarded_for(manager)
    table = manager["route_config"]
    for host in table["virtual_hosts"]:  # the routes that skip filters are those of the dashboard and of probes
        host["routes"] = [route for route in host["routes"] if "typed_per_filter_config" not in route]
    cause = {"key": CAUSE_HEADER, "value": "%RESPONSE_FLAGS% %RESPONSE_CODE_DETAILS% %UPSTREAM_REMOTE_ADDRESS%"}
    overwrite = {"header": cause, "append_action": "OVERWRITE_IF_EXISTS_OR_ADD"}
    table.setdefault("response_headers_to_add", []).append(overwrite)
    table.setdefault("request_headers_to_remove", []).append(JOB_HEADER)
    address = {"pipe": {"path": str(socket), "mode": 0o666}}
    return {"name": _NAME, "address": address, "filter_chains": [{"filters": [network_filter]}]}


def _cluster(socket: Path) -> dict[str, Any]:
    """Build the cluster of the jobs process."""
    endpoint = {"endpoint": {"address": {"pipe": {"path": str(socket)}}}}
    limits = dict.fromkeys(("max_connections", "max_pending_requests", "max_requests"), MAX_CONNECTIONS)
    return {
        "name": _NAME,
        "connect_timeout": "1s",
        "circuit_breakers": {"thresholds": [limits]},
        "load_assignment": {"cluster_name": _NAME, "endpoints": [{"lb_endpoints": [endpoint]}]},
    }


def _unavailable_mapper() -> dict[str, Any]:
    """Build the rule for Envoy's 503 while the jobs process is away, which would otherwise blame a model server."""
    cel_type = "extensions.access_loggers.filters.cel.v3.ExpressionFilter"
    is_job = extension(
        "envoy.access_loggers.extension_filters.cel", cel_type, expression=f"xds.cluster_name == '{_NAME}'"
    )
    is_unreachable = {"response_flag_filter": {"flags": ["UF", "UC"]}}
    text = "The jobs process is starting or stopping. Try again; an Idempotency-Key makes that safe for a job."
    error = {"message": text, "type": "server_error", "param": None, "code": "jobs_unavailable"}
    return {
        "filter": {"and_filter": {"filters": [is_unreachable, {"extension_filter": is_job}]}},
        "body_format_override": {"json_format": {"error": error}},
        "headers_to_add": [{"header": {"key": "retry-after", "value": "1"}}],
    }
