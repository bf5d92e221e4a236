"""llama.cpp's `llama-server`, with one model or in router mode.

`/metrics` and `/slots` wake a server that has `--sleep-idle-seconds`, so they are never read.
"""

from __future__ import annotations

from trimtab_gateway.engines.kinds.kind import Kind, ModelCard, PromptApi
from trimtab_gateway.engines.kinds.parsing import MAX_REQUESTS, read_entries, read_object, to_number
from trimtab_gateway.engines.reading import EngineReading, Reading

DEFAULT_SLOTS = 4
"""The default of `--parallel`, for router mode, whose list of models does not report the slots."""
_OWNER = "llamacpp"
_PROMPT_APIS = {
    "/completion": PromptApi(("prompt",), ("n_predict",)),
    "/infill": PromptApi(("input_extra", "input_prefix"), ("n_predict",)),
}


def parse_properties(page: bytes) -> Reading:
    """Return the slots."""
    slots = to_number(read_object(page).get("total_slots"), MAX_REQUESTS)
    return Reading((EngineReading(slots=slots),)) if slots else Reading()


def parse_models(page: bytes) -> Reading:
    """Return the models that a router has loaded."""
    cards = read_entries(page, "data", "id")
    loaded = None if cards is None else frozenset(name for name, card in cards.items() if _is_loaded(card))
    return Reading(loaded_models=loaded, assumed_slots=DEFAULT_SLOTS)


def _is_loaded(card: ModelCard) -> bool:
    """Return whether a model has a process, so that a request for it evicts no other."""
    status = card.get("status")
    return isinstance(status, dict) and status.get("value") in ("loaded", "loading", "sleeping")


def aliases(card: ModelCard) -> list[str]:
    """Return the names that `--alias` gives a model."""
    return list(card.get("aliases", ()))


LLAMACPP = Kind(
    name="llama-cpp",
    owns=lambda card: card.get("owned_by") == _OWNER and "status" not in card,
    poll_path="/props",
    parse=parse_properties,
    reports_queue=True,
    aliases=aliases,
    accepts_any_model=True,
    prompt_apis=_PROMPT_APIS,
)
LLAMACPP_ROUTER = Kind(
    name="llama-cpp-router",
    owns=lambda card: card.get("owned_by") == _OWNER and "status" in card,
    poll_path="/v1/models",
    parse=parse_models,
    aliases=aliases,
    swaps_models=True,
    prompt_apis=_PROMPT_APIS,
)
