"""One CORS policy for the whole gateway. A preflight names no model, so no server can answer it for the others."""

import json
import re

from trimtab_gateway.envoy_config.config import EnvoyConfig, lua_filter
from trimtab_gateway.envoy_config.feature import Feature

ORIGINS_FILTER = "origins.lua"
_ORIGIN = re.compile(r"[a-z][a-z0-9+.-]*://[a-z0-9._:\[\]-]+")
_DEFAULT_PORT = re.compile(r"^(http://.*):80$|^(https://.*):443$")


class AllowedOrigins(Feature):
    """Lets these web pages call the gateway, and no others. Raises `ValueError` for an invalid origin."""

    flag = "--allow-origin"

    def __init__(self, text: str) -> None:
        self._origins = [_parse_origin(entry) for entry in re.findall(r"""[^\s,;"']+""", text) if entry.strip("[]")]
        if not self._origins:
            raise ValueError(f"{self.flag} is empty; name an origin, or leave out the option")

    def edit(self, config: EnvoyConfig) -> None:
        """Add the filter ahead of all others, so that a page can also read the gateway's own errors."""
        entries = ", ".join(f"[{json.dumps(origin)}] = true" for origin in self._origins)
        http_filter = lua_filter(ORIGINS_FILTER, f"local ORIGINS = {{{entries}}}\n")
        http_filter["typed_config"]["clear_route_cache"] = False
        config.add_http_filter(http_filter)


def _parse_origin(text: str) -> str:
    """Return an origin as a browser spells it."""
    origin = text.lower().rstrip("/")
    if origin != "*" and not _ORIGIN.fullmatch(origin):
        raise ValueError(f"--allow-origin {text[:100]!r}: expected *, or a scheme and a host as in https://app.example")
    return _DEFAULT_PORT.sub(r"\1\2", origin)
