"""Servers that are URLs: TLS, `Host`, base paths and API keys, selected by each endpoint's metadata.

It is all part of the clusters, so it applies to retries, to requests without the picker, and to copies of a cluster.
"""

import json
from typing import Any

from trimtab_gateway.envoy.eds import SERVER_URLS, TLS_MATCH
from trimtab_gateway.envoy_config.config import ROUTER, EnvoyConfig, extension, lua_filter, message, named
from trimtab_gateway.envoy_config.feature import Feature
from trimtab_gateway.pool.upstream import TLS_CONNECT_SECONDS, Credentials

CLUSTERS = ("servers", "grpc_servers", "waking")
_HTTP_OPTIONS = "extensions.upstreams.http.v3.HttpProtocolOptions"
_CODEC = extension("envoy.filters.http.upstream_codec", "extensions.filters.http.upstream_codec.v3.UpstreamCodec")


class ServerUrls(Feature):
    """Configures the clusters of servers, with the credentials that the picker's own client also uses."""

    def __init__(self, flag: str, credentials: Credentials) -> None:
        self.flag = flag
        self._credentials = credentials

    def edit(self, config: EnvoyConfig) -> None:
        """Add the filters and the TLS socket to each cluster of servers."""
        config.root["node"].setdefault("metadata", {})[SERVER_URLS] = "1"
        rewriting = [_metadata_to_header(), write_script(config, self._credentials)]
        # A cluster's filters replace those of the router.
        router = named(config.connection_managers[0]["http_filters"], ROUTER)["typed_config"]
        for cluster in config.clusters:
            if cluster["name"] not in CLUSTERS:
                continue
            http1 = message(_HTTP_OPTIONS, explicit_http_config={"http_protocol_options": {}})
            all_options = cluster.setdefault("typed_extension_protocol_options", {})
            options = all_options.setdefault(f"envoy.{_HTTP_OPTIONS}", http1)
            others = options.get("http_filters") or router.get("upstream_http_filters") or [_CODEC]
            # Responses pass the filters in reverse, so the header is set on both sides of the script.
            options["http_filters"] = [*rewriting, _metadata_to_header("response"), *others]
            if self._credentials.trusted_cas:
                cluster["connect_timeout"] = f"{TLS_CONNECT_SECONDS:g}s"
                match = _tls_match(write_cas(config, self._credentials))
                cluster.setdefault("transport_socket_matches", []).insert(0, match)


def _metadata_to_header(direction: str = "request") -> dict[str, Any]:
    """Build the filter that shows Lua the endpoint's metadata. The value is never empty, so it replaces a client's."""
    header = {"key": "x-trimtab-upstream", "value": "%UPSTREAM_TLS_VERSION%=%UPSTREAM_METADATA(trimtab:upstream)%"}
    mutations = {
        f"{direction}_mutations": [{"append": {"append_action": "OVERWRITE_IF_EXISTS_OR_ADD", "header": header}}]
    }
    kind = "extensions.filters.http.header_mutation.v3.HeaderMutation"
    return extension(f"upstream.{direction}", kind, mutations=mutations)


def write_script(config: EnvoyConfig, credentials: Credentials) -> dict[str, Any]:
    """Write the Lua filter with the keys. They are not on its first line, which Lua quotes in errors."""
    entries = (f"[{json.dumps(owner)}] = {json.dumps(key)}" for owner, key in credentials.keys.items())
    keys = f"local KEYS = {{{', '.join(entries)}}}"
    prelude = f"-- upstream.lua\n{keys}\nlocal HAS_API_KEYS = {json.dumps(config.has_api_keys)}\n"
    return config.write_filter(lua_filter("upstream.lua", prelude))


def write_cas(config: EnvoyConfig, credentials: Credentials) -> dict[str, Any]:
    """Write the trusted CAs as a secret, and return the reference to it."""
    context = {"trusted_ca": {"inline_string": credentials.trusted_cas}}
    secret = message("extensions.transport_sockets.tls.v3.Secret", name="server-cas", validation_context=context)
    return {"name": "server-cas", "sds_config": config.write_resource("server-cas.json", secret)}


def _tls_match(cas: dict[str, Any]) -> dict[str, Any]:
    """Build the transport socket of HTTPS servers, which verifies each one's own name."""
    socket = extension(
        "envoy.transport_sockets.tls",
        "extensions.transport_sockets.tls.v3.UpstreamTlsContext",
        auto_host_sni=True,
        auto_sni_san_validation=True,
        max_session_keys=0,  # resuming another server's session would skip the verification
        common_tls_context={
            "validation_context_sds_secret_config": cas,
            "tls_params": {"tls_maximum_protocol_version": "TLSv1_3"},
        },
    )
    return {"name": "https", "match": TLS_MATCH, "transport_socket": socket}
