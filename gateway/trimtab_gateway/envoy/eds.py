"""Envoy's endpoint discovery service (EDS), which publishes the servers of all services to the proxy."""

import json
from collections.abc import Mapping, Sequence
from hashlib import sha256
from math import inf

from trimtab_gateway.envoy.picker import Picker
from trimtab_gateway.envoy.protos import (
    Address,
    ClusterLoadAssignment,
    DiscoveryRequest,
    DiscoveryResponse,
    LbEndpoint,
    parse_message,
)
from trimtab_gateway.envoy.replies import POOL
from trimtab_gateway.grpc.stream import WatchStream
from trimtab_gateway.pool.upstream import Upstream, Upstreams
from trimtab_gateway.request.headers import as_integer
from trimtab_gateway.services.directory import ANY_POOL, FOLLOW_UP_POOL, PREFILL_POOL, WEIGHT_STEPS, Directory

PATH = b"/envoy.service.endpoint.v3.EndpointDiscoveryService/StreamEndpoints"

WAKING = "waking"
"""Name of the internal listener and cluster in envoy.yaml that retry requests during a cold start."""
DIRECT_CLUSTERS = {"servers": "direct", "grpc_servers": "grpc_direct"}
"""The copies of the clusters in envoy.yaml for requests that skip the picker. Only they get weights."""
UNREACHABLE_ADDRESS = "127.0.0.1:1"
"""An address that refuses connections, so that Envoy keeps retrying until a real server exists."""
SCALED_TO_ZERO_VERSION = f"servers: {WAKING}"
CONFIG_VERSION = "trimtab-config"
"""Key in the node metadata of an Envoy that has the pools and first-token reports of the bundled envoy.yaml."""
SERVER_URLS = "trimtab-server-urls"
"""Key in the node metadata of an Envoy that is configured for TLS, host names, base paths and keys."""
PREFILL_SCRIPT = "trimtab-prefill"
"""Key in the node metadata of an Envoy that can call prefill servers."""
TLS_MATCH = {"scheme": "https"}
"""The endpoint metadata that selects that configuration's TLS socket."""
BUFFER_MIB = "trimtab-buffer-mib"
"""Key in Envoy's node metadata: the memory that request bodies may take."""
PAUSE_SECONDS_PER_SERVER = 0.002
"""Every list has all servers, so this pause bounds the lists' share of the CPU while a large fleet changes."""
MIN_PAUSE_SECONDS = 0.2
"""A shorter pause is skipped, so that Envoy learns of a small fleet's changes at once."""


class ServerList:
    """The servers that proxies should know, with a version that is the same in every picker."""

    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        self._built_from = -1
        self._paused_until = -inf
        self._version = ""
        self.pools: Mapping[str, Sequence[str]] = {}
        self.weights: Mapping[str, int] = {}

    def version(self) -> str | None:
        """Bring `pools` up to date and return their version, or None until the servers are known."""
        directory = self._directory
        directory.refresh()
        if not directory.is_ready:
            return None
        now = directory.shared.clock.monotonic()
        if self._built_from != directory.version and now >= self._paused_until:
            self._built_from = directory.version
            only = directory.only()
            if only is not None and only.pool.members.is_asleep:
                draining = directory.pools()
                self.pools = {WAKING: [ANY_POOL], **draining}
                self._version = " ".join((SCALED_TO_ZERO_VERSION, *draining))
            else:
                self.pools = directory.pools()
                upstreams = [repr(directory.shared.upstreams.at(address)) for address in self.pools]
                self.weights = directory.weights()
                content = json.dumps([self.pools, upstreams, *self.weights.items()])
                self._version = f"servers: {sha256(content.encode()).hexdigest()[:16]}"
            if (pause_seconds := PAUSE_SECONDS_PER_SERVER * len(self.pools)) >= MIN_PAUSE_SECONDS:
                self._paused_until = now + pause_seconds
        return self._version

    def is_current(self, version: str) -> bool:
        """Return whether a version has the servers as they are now."""
        return version == self.version() and self._built_from == self._directory.version


class EdsStream(WatchStream):
    """One EDS subscription. Envoy acknowledges each endpoint list by requesting the next one with its nonce."""

    def __init__(self, picker: Picker, servers: ServerList) -> None:
        super().__init__(picker.directory.shared.watches)
        self._picker = picker
        self._servers = servers
        self._request: DiscoveryRequest | None = None
        self._knows_urls = False

    def on_request(self, message: bytes) -> None:
        """Store Envoy's discovery request. One cluster gets the prefill servers, and every other all the rest."""
        self._request = request = parse_message(DiscoveryRequest, message)
        directory = self._picker.directory
        if request.HasField("node"):
            self._read_node_metadata({field.key: field.value.string_value for field in request.node.metadata.fields})
        only = directory.only()
        if only is not None and not request.response_nonce and request.version_info.startswith(SCALED_TO_ZERO_VERSION):
            only.hold_queue.cold_start.adopt_proxy_held_requests()  # a previous picker sent this version
        directory.on_change()  # held requests may have been waiting for this acknowledgement

    def _read_node_metadata(self, metadata: Mapping[str, str]) -> None:
        """Note what Envoy says about its configuration."""
        self._picker.has_current_config[self] = CONFIG_VERSION in metadata
        self._picker.has_prefill_script |= PREFILL_SCRIPT in metadata
        self._knows_urls = SERVER_URLS in metadata
        if self._picker.directory.shared.upstreams.is_enabled and not self._knows_urls:
            self._picker.warn_about_proxy(
                "Envoy does not read --envoy-dir, so it cannot use HTTPS, host names, base paths or the servers' keys"
            )
        if mebibytes := as_integer(metadata.get(BUFFER_MIB, "")):
            self._picker.directory.proxy_buffers.capacity_bytes = mebibytes << 20
        elif BUFFER_MIB in metadata:
            self._picker.warn_about_proxy(f'{BUFFER_MIB} is ignored; expected a quoted positive integer such as "448"')

    def on_stream_closed(self) -> None:
        """Forget this Envoy's configuration."""
        super().on_stream_closed()
        self._picker.has_current_config.pop(self, None)

    def push_updates(self) -> None:
        """Send the endpoint list if Envoy has a request pending and its own list is out of date."""
        request = self._request
        version = self._servers.version()
        if request is None or version is None or version == request.response_nonce:
            return
        response = DiscoveryResponse(version_info=version, nonce=version, type_url=request.type_url)
        upstreams = self._picker.directory.shared.upstreams
        pools = self._servers.pools
        if not self._knows_urls:  # it would send plain text to an HTTPS server
            pools = {address: own for address, own in pools.items() if not upstreams.at(address).real_addresses}
        for cluster in request.resource_names:
            is_unused = cluster == WAKING and self._picker.directory.shared.routes_by_model
            listed = {address: own for address, own in pools.items() if _is_in_cluster(own, cluster)}
            weights = self._servers.weights if cluster in DIRECT_CLUSTERS.values() else {}
            assignment = _load_assignment(cluster, {} if is_unused else listed, upstreams, weights)
            response.resources.add(type_url=request.type_url, value=assignment)
        self._request = None
        self.send(response.SerializeToString())

    def is_acknowledged(self) -> bool:
        """Return whether Envoy has acknowledged the current endpoint list."""
        return self._request is not None and self._servers.is_current(self._request.response_nonce)


def _is_in_cluster(pools: Sequence[str], cluster: str) -> bool:
    """Return whether a cluster lists a server of these pools. If policies overlap, it may have both roles."""
    if cluster == WAKING and set(pools) == {FOLLOW_UP_POOL}:  # Envoy would choose it for new work
        return False
    return any((pool == PREFILL_POOL) == (cluster == PREFILL_POOL) for pool in pools)


def _load_assignment(
    cluster: str,
    pools_by_address: Mapping[str, Sequence[str]],
    upstreams: Upstreams,
    weights: Mapping[str, int] | None = None,
) -> bytes:
    """Serialize a ClusterLoadAssignment that lists these addresses, each with its pools, for an Envoy cluster."""
    assignment = ClusterLoadAssignment(cluster_name=cluster)
    group = assignment.endpoints.add()
    for address, pools in pools_by_address.items():
        entry = group.lb_endpoints.add()
        if weights:
            entry.load_balancing_weight.value = weights.get(address, WEIGHT_STEPS)
        pool_list = entry.metadata.filter_metadata.add(key="envoy.lb").value.fields.add(key=POOL).value.list_value
        for pool in pools:
            pool_list.values.add(string_value=pool)
        target = entry.endpoint.address
        if address == WAKING != cluster:
            target.envoy_internal_address.server_listener_name = WAKING
            continue
        upstream = upstreams.at(UNREACHABLE_ADDRESS if address == WAKING else address)
        _describe_upstream(entry, upstream)
    return bytes(assignment.SerializeToString())


def _describe_upstream(entry: LbEndpoint, upstream: Upstream) -> None:
    """Fill in how Envoy reaches a server. Anyone may read this, so it holds no key."""
    _set_address(entry.endpoint.address, upstream.address)
    for address in upstream.real_addresses:
        _set_address(entry.endpoint.additional_addresses.add().address, address)
    entry.endpoint.hostname = upstream.server_name
    for namespace, values in _endpoint_metadata(upstream).items():
        fields = entry.metadata.filter_metadata.add(key=namespace).value.fields
        for key, value in values.items():
            fields.add(key=key).value.string_value = value


def _endpoint_metadata(upstream: Upstream) -> dict[str, dict[str, str]]:
    """Return what Envoy's filters and logs need to know about a server, by namespace."""
    metadata = {"trimtab": {"server": upstream.name}}
    host = upstream.authority if upstream.rewrites_host else ""
    if upstream.keeps_page_host:
        host += "?"  # see upstream.lua
    if host or upstream.base_path or upstream.key_owners or upstream.server_name:
        metadata["trimtab"]["upstream"] = f"{host}|{upstream.base_path}|{'|'.join(upstream.key_owners)}"
    if upstream.server_name:
        metadata["envoy.transport_socket_match"] = TLS_MATCH
    return metadata


def _set_address(target: Address, address: str) -> None:
    """Fill in Envoy's form of an IP:PORT."""
    host, _, port = address.rpartition(":")
    target.socket_address.address = host.strip("[]")
    target.socket_address.port_value = int(port)
