"""The recorded servers. Each module here lists its own in `SERVERS`."""

from importlib import import_module
from pkgutil import iter_modules

from lab.recordings.server import Server


def find_servers() -> dict[str, Server]:
    """Return the servers of all modules in this package, by name."""
    modules = [import_module(f"{__name__}.{module.name}") for module in iter_modules(__path__)]
    return {server.name: server for module in modules for server in module.SERVERS}
