"""llama.cpp's `llama-server` in router mode."""

from collections.abc import Mapping
from typing import Any

from trimtab_gateway.engines.readers.parsing import read_entries
from trimtab_gateway.engines.reading import Reading

DEFAULT_SLOTS = 4
"""The default of `--parallel`, for router mode, whose list of models does not report the slots."""


def parse_models(page: bytes) -> Reading:
    """Return the models that a router has loaded."""
    cards = read_entries(page, "data", "id")
    loaded = None if cards is None else frozenset(name for name, card in cards.items() if _is_loaded(card))
    return Reading(loaded_models=loaded, assumed_slots=DEFAULT_SLOTS, load_ends_requests=True)


def _is_loaded(card: Mapping[str, Any]) -> bool:
    """Return whether a model has a process, so that a request for it evicts no other."""
    status = card.get("status")
    return isinstance(status, dict) and status.get("value") in ("loaded", "loading", "sleeping")
