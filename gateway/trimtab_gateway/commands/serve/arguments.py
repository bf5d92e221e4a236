"""The default port of `trimtab serve`."""

from trimtab_gateway.commands.options import DEFAULT_PORT

__all__ = ["DEFAULT_PORT"]
