"""Ollama. It reports which models are in memory, but neither its load nor its slots."""

from trimtab_gateway.engines.readers.parsing import read_entries
from trimtab_gateway.engines.reading import Reading

DEFAULT_SLOTS = 1
"""The default of `OLLAMA_NUM_PARALLEL`. The gateway learns a larger value from overlapping responses."""


def parse(page: bytes) -> Reading:
    """Return the loaded models."""
    models = read_entries(page, "models", "name")
    loaded = None if models is None else frozenset(models)
    return Reading(loaded_models=loaded, assumed_slots=DEFAULT_SLOTS)
