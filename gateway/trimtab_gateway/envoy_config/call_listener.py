"""The private listener that takes a combined call to the server that the picker names, without retries.

It is a watched file, so that an Envoy which cannot create the socket still serves all other requests.
"""

from pathlib import Path
from typing import Any

from trimtab_gateway.envoy.call_socket import CAUSE_HEADER
from trimtab_gateway.envoy.replies import DESTINATION
from trimtab_gateway.envoy_config.config import ROUTER, EnvoyConfig, extension, message, named

SOCKET_FOLDER = "sockets"
"""Only its owner may enter it. In a pod, a volume that both containers can write takes its place."""
_NAME = "calls"
_CLUSTER = "servers"
_NO_OTHER_SERVER = "trimtab-no-other-server"
"""Metadata that no endpoint has, so that the load balancer finds no substitute for a server that has left."""


def add_call_listener(config: EnvoyConfig) -> Path:
    """Add the listener, and return the path of its socket."""
    socket = config.folder / SOCKET_FOLDER / f"{_NAME}.sock"
    socket.parent.mkdir(mode=0o700, exist_ok=True)
    _forbid_substitutes(named(config.clusters, _CLUSTER))
    listener = message(
        "config.listener.v3.Listener",
        name=_NAME,
        address={"pipe": {"path": str(socket), "mode": 0o666}},
        filter_chains=[{"filters": [_connection_manager()]}],
    )
    source = config.write_resource(f"{_NAME}.json", listener)
    config.root.setdefault("dynamic_resources", {}).setdefault("lds_config", source)
    return socket


def _forbid_substitutes(settings: Any) -> None:
    """Add the selector for `_NO_OTHER_SERVER` to the subset policy, wherever a cluster's policies nest it."""
    if isinstance(settings, dict) and "subset_selectors" in settings:
        settings["subset_selectors"].append({"keys": [_NO_OTHER_SERVER], "fallback_policy": "NO_FALLBACK"})
    elif isinstance(settings, dict | list):
        for child in settings.values() if isinstance(settings, dict) else settings:
            _forbid_substitutes(child)


def _connection_manager() -> dict[str, Any]:
    action = {
        "cluster": _CLUSTER,
        "timeout": "0s",  # the picker's applies
        "metadata_match": {"filter_metadata": {"envoy.lb": {_NO_OTHER_SERVER: "yes"}}},
    }
    cause = {"key": CAUSE_HEADER, "value": "%RESPONSE_CODE_DETAILS%"}
    routes = {
        "virtual_hosts": [{"name": _NAME, "domains": ["*"], "routes": [{"match": {"prefix": "/"}, "route": action}]}],
        "response_headers_to_add": [{"header": cause, "append_action": "OVERWRITE_IF_EXISTS_OR_ADD"}],
    }
    router = extension(ROUTER, "extensions.filters.http.router.v3.Router")
    return extension(
        _NAME,
        "extensions.filters.network.http_connection_manager.v3.HttpConnectionManager",
        stat_prefix=_NAME,
        stream_idle_timeout="0s",
        http_filters=[_destination_filter(), _connection_pool_filter(), router],
        route_config=routes,
    )


def _destination_filter() -> dict[str, Any]:
    """Build the filter that shows the load balancer the picker's choice."""
    rule = {"header": DESTINATION, "on_header_present": {"metadata_namespace": "envoy.lb", "key": DESTINATION}}
    kind = "extensions.filters.http.header_to_metadata.v3.Config"
    return extension("destination", kind, request_rules=[rule | {"remove": True}])


def _connection_pool_filter() -> dict[str, Any]:
    """Build the filter that gives each of the picker's connections a pool of its own, as `connections.lua` does."""
    state = {
        "object_key": "trimtab.pool_key",
        "factory_key": "envoy.hashable_string",
        "shared_with_upstream": "ONCE",
        "format_string": {"text_format_source": {"inline_string": f"{_NAME} %CONNECTION_ID%"}},
    }
    kind = "extensions.filters.http.set_filter_state.v3.Config"
    return extension("connection_pool", kind, on_request_headers=[state])
