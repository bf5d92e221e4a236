"""Envoy's parsed configuration, and the folder from which Envoy reads it."""

import json
from collections.abc import Callable
from functools import partial
from pathlib import Path
from threading import Lock
from typing import Any

from trimtab_gateway.envoy_config.reserved_file import replace_reserved

CONFIG_FILE = "envoy.yaml"
"""Holds JSON, which is also YAML. With this name, Envoy needs the same arguments as for the shipped file."""
EXT_PROC = "envoy.filters.http.ext_proc"
ROUTER = "envoy.filters.http.router"
UPLOADS_FILTER = "uploads.lua"
DISABLED = {"@type": "type.googleapis.com/envoy.config.route.v3.FilterConfig", "disabled": True}
"""Turns a filter off for a route."""
MAX_REGEX_PROGRAM_SIZE = 5000
"""Envoy's default of 100 is too low for lists of routes, and for long names."""
LUA = "extensions.filters.http.lua.v3.Lua"


def message(kind: str, /, **fields: Any) -> dict[str, Any]:
    """Build a protobuf `Any`, given the name of its type after `envoy.`."""
    return {"@type": f"type.googleapis.com/envoy.{kind}", **fields}


def extension(name: str, kind: str, /, **fields: Any) -> dict[str, Any]:
    """Build a filter, logger or other named extension."""
    return {"name": name, "typed_config": message(kind, **fields)}


def lua_filter(file_name: str, prelude: str = "") -> dict[str, Any]:
    """Build a filter that runs `prelude` and then a script of this package, and has the script's name."""
    source = Path(__file__).with_name(file_name).read_text(encoding="utf-8")
    return extension(file_name, LUA, default_source_code={"inline_string": prelude + source})


def named(entries: Any, name: str) -> Any:
    """Return the listener, cluster or filter with this name. Raise `KeyError` if there is none."""
    return {entry["name"]: entry for entry in entries}[name]


def forward_to_picker(manager: Any, *headers: str) -> None:
    """Have a connection manager show the picker these request headers."""
    if (
        rules := named(manager["http_filters"], EXT_PROC)["typed_config"]
        .get("forward_rules", {})
        .get("allowed_headers")
    ):
        rules["patterns"] += [{"exact": name} for name in headers if {"exact": name} not in rules["patterns"]]


def _replace(path: Path, data: bytes) -> None:
    """Write a draft, and rename it to `path`."""
    draft = path.with_name(f".{path.name}")
    draft.write_bytes(data)
    draft.replace(path)


class EnvoyConfig:
    """A copy of `envoy.yaml` that features edit. YAML's aliases are separate values in it.

    Attributes:
        root: the bootstrap configuration.
        folder: holds secrets, so only Envoy and the picker may have access to it.
        has_api_keys: whether the listener checks keys, so that `x-trimtab-tenant` is authenticated.
    """

    def __init__(self, shipped: Any, folder: Path, *, has_api_keys: bool = False) -> None:
        self.root = json.loads(json.dumps(shipped))
        self.folder = folder
        self.has_api_keys = has_api_keys
        self._last_writes: dict[Path, Callable[[], None]] = {}
        self._write_lock = Lock()  # features write from threads

    @property
    def listener(self) -> Any:
        """The listener that clients connect to."""
        return named(self.root["static_resources"]["listeners"], "gateway")

    @property
    def clusters(self) -> Any:
        """The list of clusters."""
        return self.root["static_resources"]["clusters"]

    @property
    def connection_managers(self) -> list[Any]:
        """The listener's HTTP connection managers: one for HTTP/1, and one for HTTP/2."""
        return [chain["filters"][0]["typed_config"] for chain in self.listener["filter_chains"]]

    @property
    def virtual_hosts(self) -> list[Any]:
        """The virtual hosts of all connection managers."""
        return [host for manager in self.connection_managers for host in manager["route_config"]["virtual_hosts"]]

    @property
    def has_access_log(self) -> bool:
        """Whether requests are logged to a file or to standard output."""
        loggers = (logger for manager in self.connection_managers for logger in manager.get("access_log", ()))
        return any(logger["typed_config"]["@type"].endswith(("FileAccessLog", "StdoutAccessLog")) for logger in loggers)

    def add_http_filter(self, http_filter: Any, *, before: str | None = None) -> None:
        """Insert a filter into each connection manager, before the named one or else before all."""
        for manager in self.connection_managers:
            filters = manager["http_filters"]
            position = filters.index(named(filters, before)) if before else 0
            filters.insert(position, http_filter)

    def allow_large_patterns(self) -> None:
        """Raise Envoy's limit on the size of a regular expression."""
        layer = {"name": "patterns", "static_layer": {"re2.max_program_size.error_level": MAX_REGEX_PROGRAM_SIZE}}
        layers = self.root.setdefault("layered_runtime", {}).setdefault("layers", [])
        if layer not in layers:
            layers.insert(0, layer)

    def write_resource(self, file_name: str, resource: Any, *, reserves_space: bool = False) -> dict[str, Any]:
        """Write an xDS resource, and return its config source. Envoy reloads it whenever it is written again."""
        path = self.write_file(file_name, json.dumps({"resources": [resource]}), reserves_space=reserves_space)
        return {"path_config_source": {"path": str(path)}}

    def write_filter(self, http_filter: Any, *, reserves_space: bool = False) -> dict[str, Any]:
        """Write a filter as a resource, and return the entry that stands for it in a list of filters."""
        name = http_filter["name"]
        resource = message("config.core.v3.TypedExtensionConfig", **http_filter)
        source = self.write_resource(f"{name}.json", resource, reserves_space=reserves_space)
        type_url = http_filter["typed_config"]["@type"]
        return {"name": name, "config_discovery": {"config_source": source, "type_urls": [type_url]}}

    def write_file(self, file_name: str, text: str, *, reserves_space: bool = False) -> Path:
        """Replace a file of the folder by a rename, which is atomic and the only change that Envoy watches for.

        Args:
            reserves_space: whether a later version of at most this size must fit on a full disk.
        """
        path = self.folder / file_name
        write = partial(replace_reserved if reserves_space else _replace, path, text.encode())
        with self._write_lock:
            write()
            self._last_writes[path] = write
        return path

    def restore_files(self) -> None:
        """Rewrite the files that a cleaner of temporary folders has deleted. May raise `OSError`."""
        with self._write_lock:
            for path, write in self._last_writes.items():
                if not path.exists():
                    write()

    def save(self, file_name: str = CONFIG_FILE) -> Path:
        """Write the bootstrap configuration, and return its path."""
        return self.write_file(file_name, json.dumps(self.root))
