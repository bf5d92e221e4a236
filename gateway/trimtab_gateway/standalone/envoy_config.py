"""Adapts the shipped `envoy.yaml` to an Envoy that runs beside the picker on one machine. This module is pure."""

from dataclasses import dataclass
from typing import Any

from trimtab_gateway.envoy_config.api_keys import protect_status_route
from trimtab_gateway.envoy_config.config import DISABLED, ROUTER, EnvoyConfig, named
from trimtab_gateway.envoy_config.key_file import DASHBOARD, METRICS
from trimtab_gateway.standalone.urls import LOOPBACK, Address

DASHBOARD_PATH = "/trimtab"
METRICS_PATH = "/metrics"
_STATUS_CLUSTER = "status"
_IS_GET = {"name": ":method", "string_match": {"exact": "GET"}}


@dataclass(frozen=True, slots=True)
class Addresses:
    """Where Envoy listens, and whom it calls.

    Attributes:
        admin_socket: a Unix socket in a private folder, so that other users of the machine cannot drain Envoy.
        status_port: the loopback port of the metrics and the dashboard, if Envoy is to pass their paths on.
        is_shared: whether a successor can bind `listen` too.
    """

    listen: Address
    admin_socket: str
    picker_port: int
    status_port: int | None
    is_shared: bool = False


def adapt_config(config: EnvoyConfig, addresses: Addresses) -> None:
    """Set the addresses, and add the routes of the metrics and the dashboard."""
    config.root["admin"] = {"address": {"pipe": {"path": addresses.admin_socket}}}
    listener = config.listener
    listener["address"] = _socket_address(addresses.listen)
    listener["enable_reuse_port"] = addresses.is_shared
    listener["traffic_direction"] = "INBOUND"  # lets it close while the listener for jobs stays open
    named(config.clusters, "picker")["load_assignment"] = _on_loopback("picker", addresses.picker_port)
    for manager in config.connection_managers:
        # Statistics by status code cost CPU time for each response, and nothing reads them from the private socket.
        named(manager["http_filters"], ROUTER)["typed_config"]["dynamic_stats"] = False
    if addresses.status_port is not None:
        assignment = _on_loopback(_STATUS_CLUSTER, addresses.status_port)
        config.clusters.append({"name": _STATUS_CLUSTER, "connect_timeout": "1s", "load_assignment": assignment})
        for manager in config.connection_managers:
            _add_status_routes(manager, has_api_keys=config.has_api_keys)


def _add_status_routes(connection_manager: Any, *, has_api_keys: bool) -> None:
    """Send GET requests for the metrics and the dashboard to their HTTP server, past all filters but the key check."""
    filters = {entry["name"]: DISABLED for entry in connection_manager["http_filters"][:-1]}
    matches = {METRICS: {"path": METRICS_PATH}, DASHBOARD: {"path_separated_prefix": DASHBOARD_PATH}}
    routes = []
    for grant, match in matches.items():
        route = {
            "match": {**match, "headers": [_IS_GET]},
            "route": {"cluster": _STATUS_CLUSTER},
            "typed_per_filter_config": dict(filters),
        }
        if has_api_keys:
            protect_status_route(route, grant)
        routes.append(route)
    connection_manager["route_config"]["virtual_hosts"][0]["routes"][:0] = routes


def _on_loopback(cluster: str, port: int) -> dict[str, Any]:
    """Build the load assignment of a cluster with one endpoint."""
    endpoint = {"address": _socket_address(Address(LOOPBACK, port))}
    return {"cluster_name": cluster, "endpoints": [{"lb_endpoints": [{"endpoint": endpoint}]}]}


def _socket_address(address: Address) -> dict[str, Any]:
    """Build Envoy's form of an address. `::` also accepts IPv4, as it does in other servers."""
    return {
        "socket_address": {"address": address.host, "port_value": address.port, "ipv4_compat": address.host == "::"}
    }
