"""Adapts the shipped `envoy.yaml` to an Envoy that runs beside the picker on one machine. This module is pure."""

from dataclasses import dataclass
from typing import Any

from trimtab_gateway.envoy_config.api_keys import protect_status_route
from trimtab_gateway.envoy_config.config import DISABLED, ROUTER, EnvoyConfig, named
from trimtab_gateway.envoy_config.key_file import DASHBOARD, METRICS
from trimtab_gateway.standalone.urls import LOOPBACK, Address

DASHBOARD_PATH = "/trimtab"
METRICS_PATH = "/metrics"
DASHBOARD_MOVED = "The dashboard is not on this port. Open /trimtab/ at the address of --metrics-listen.\n"
"""It leaves out the address, which the clients of this port are not meant to know."""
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
    else:
        for manager in config.connection_managers:
            _add_moved_dashboard_route(manager)


def _add_status_routes(connection_manager: Any, *, has_api_keys: bool) -> None:
    """Send GET requests for the metrics and the dashboard to their HTTP server, past all filters but the key check."""
    matches = {METRICS: {"path": METRICS_PATH}, DASHBOARD: {"path_separated_prefix": DASHBOARD_PATH}}
    routes = []
    for grant, match in matches.items():
        route = _unfiltered_route(connection_manager, match, route={"cluster": _STATUS_CLUSTER})
        if has_api_keys:
            protect_status_route(route, grant)
        routes.append(route)
    connection_manager["route_config"]["virtual_hosts"][0]["routes"][:0] = routes


def _add_moved_dashboard_route(connection_manager: Any) -> None:
    """Answer for the dashboard's path, which is no model server's. Unlike that, `/metrics` may be."""
    response = {"status": 404, "body": {"inline_string": DASHBOARD_MOVED}}
    route = _unfiltered_route(connection_manager, {"path_separated_prefix": DASHBOARD_PATH}, direct_response=response)
    connection_manager["route_config"]["virtual_hosts"][0]["routes"].insert(0, route)


def _unfiltered_route(connection_manager: Any, match: dict[str, str], **action: Any) -> dict[str, Any]:
    """Build a route for GET requests that skips all filters."""
    filters = {entry["name"]: DISABLED for entry in connection_manager["http_filters"][:-1]}
    return {"match": {**match, "headers": [_IS_GET]}, **action, "typed_per_filter_config": filters}


def _on_loopback(cluster: str, port: int) -> dict[str, Any]:
    """Build the load assignment of a cluster with one endpoint."""
    endpoint = {"address": _socket_address(Address(LOOPBACK, port))}
    return {"cluster_name": cluster, "endpoints": [{"lb_endpoints": [{"endpoint": endpoint}]}]}


def _socket_address(address: Address) -> dict[str, Any]:
    """Build Envoy's form of an address. `::` also accepts IPv4, as it does in other servers."""
    return {
        "socket_address": {"address": address.host, "port_value": address.port, "ipv4_compat": address.host == "::"}
    }
