"""Ollama. It reports which models are in memory, but neither its load nor its slots."""

from __future__ import annotations

import re

from trimtab_gateway.engines.kinds.kind import Kind, ModelCard, PromptApi
from trimtab_gateway.engines.kinds.parsing import read_entries
from trimtab_gateway.engines.reading import Reading

DEFAULT_SLOTS = 1
"""The default of `OLLAMA_NUM_PARALLEL`. The gateway learns a larger value from overlapping responses."""
IMPLIED_TAG = ":latest"
_OUTPUT_LIMIT = ("options", "num_predict")


def parse(page: bytes) -> Reading:
    """Return the loaded models."""
    models = read_entries(page, "models", "name")
    loaded = None if models is None else frozenset(models)
    return Reading(loaded_models=loaded, assumed_slots=DEFAULT_SLOTS)


def aliases(card: ModelCard) -> set[str]:
    """Return the name without its implied tag, and both in lower case, because Ollama ignores case."""
    names = {card["id"], card["id"].removesuffix(IMPLIED_TAG)}
    return names | {name.lower() for name in names}


OLLAMA = Kind(
    name="ollama",
    owns=lambda card: card.get("owned_by") == "library",  # the default namespace
    signature=re.compile(rb'\A\{"models":\s*\[\s*(?:\]|\{"name":)'),
    may_own=lambda cards: all(":" in card["id"] for card in cards),
    poll_path="/api/ps",
    parse=parse,
    aliases=aliases,
    swaps_models=True,
    prompt_apis={
        "/api/chat": PromptApi(("messages",), _OUTPUT_LIMIT, streams_by_default=True),
        "/api/generate": PromptApi(("system", "context", "prompt"), _OUTPUT_LIMIT, streams_by_default=True),
    },
    other_routes=re.compile(r"(/api/.*)?"),  # its command line first checks the root
    listing_path="/api/tags",
)
