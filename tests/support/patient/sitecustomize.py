"""On `PYTHONPATH`, this lets requests wait any time for a picker. Its flags and Envoy's routes keep their defaults."""

from contextlib import suppress

with suppress(ImportError):  # another environment's Python
    from trimtab_gateway.services import overload

    overload.MAX_WAIT_SECONDS = float("inf")
