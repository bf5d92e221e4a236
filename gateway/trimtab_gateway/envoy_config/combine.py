"""Has Envoy show the picker whole requests, and take its combined calls to the servers.

Requests are shown only while a service combines them, since they may hold a key.
"""

import json
from typing import Any

from trimtab_gateway.envoy.call_socket import CallSocket
from trimtab_gateway.envoy_config.call_listener import add_call_listener
from trimtab_gateway.envoy_config.config import EXT_PROC, LUA, EnvoyConfig, extension, lua_filter
from trimtab_gateway.envoy_config.feature import Feature
from trimtab_gateway.services.service import Shared

COMBINE_FILTER = "combine.lua"


class CombinableRequests(Feature):
    """Adds `combine.lua` as a watched file, which is empty while no service needs it."""

    def __init__(self, shared: Shared, *, is_always_on: bool) -> None:
        self._shared = shared
        self._is_always_on = self._is_on = is_always_on

    def edit(self, config: EnvoyConfig) -> None:
        """Add the filter."""
        config.add_http_filter(self._write(config, is_on=self._is_on), before=EXT_PROC)

    def finish(self, config: EnvoyConfig) -> None:
        """Add the listener, and tell the filter about the trusted proxies, which a later feature has added."""
        self._write(config, is_on=self._is_on)
        self._shared.call_sender = CallSocket(add_call_listener(config)).send

    def refresh(self, config: EnvoyConfig) -> None:
        """Follow the policies."""
        is_on = self._is_always_on or self._shared.has_combining_service()
        if is_on != self._is_on:
            self._write(config, is_on=is_on)
            self._is_on = is_on

    def _write(self, config: EnvoyConfig, *, is_on: bool) -> dict[str, Any]:
        """Write the filter, and return its entry for a list of filters."""
        if not is_on:
            return config.write_filter(extension(COMBINE_FILTER, LUA))
        fields = {json.dumps(rule.input_keys[0]) for profile in self._shared.profiles for rule in profile.combine_rules}
        prelude = f"local INPUT_FIELDS = {{{', '.join(map(json.dumps, sorted(fields)))}}}\n"
        has_trusted_proxies = "original_ip_detection_extensions" in config.connection_managers[0]
        prelude += f"local HAS_TRUSTED_PROXIES = {json.dumps(has_trusted_proxies)}\n"
        return config.write_filter(lua_filter(COMBINE_FILTER, prelude))
