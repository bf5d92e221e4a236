"""The kinds of model server. To add one, add a row in `gauges`, or a file of its own that `KINDS` lists."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from trimtab_gateway.engines.kinds import gauges, llamacpp, ollama, sglang, vllm
from trimtab_gateway.engines.kinds.generic import GENERIC
from trimtab_gateway.engines.kinds.kind import METRICS_PATH, Kind, ModelCard

__all__ = ["GENERIC", "KINDS", "NATIVE_PATHS", "Kind", "recognise_models", "recognise_page", "signature_paths"]

KINDS = (
    vllm.VLLM,
    sglang.SGLANG,
    llamacpp.LLAMACPP,
    llamacpp.LLAMACPP_ROUTER,
    ollama.OLLAMA,
    *gauges.KINDS,
)
NATIVE_PATHS = frozenset(path for kind in KINDS for path in (*kind.prompt_apis, kind.listing_path) if path)
"""The paths whose prompts or models the gateway reads, if a service has servers of the right kind."""


def recognise_models(cards: Collection[ModelCard]) -> Kind:
    """Return the kind of server that lists these models."""
    return next((kind for kind in KINDS if any(map(kind.owns, cards))), GENERIC)


def signature_paths(cards: Mapping[str, ModelCard] | None) -> list[str]:
    """Return the pages that may identify an LLM server whose models do not. None stands for an unreadable list."""
    if cards is None:
        return [METRICS_PATH]
    candidates = (kind for kind in KINDS if kind.signature and kind.may_own(cards.values()))
    return list(dict.fromkeys(kind.poll_path for kind in candidates))


def recognise_page(path: str, page: bytes) -> Kind:
    """Return the kind of server that has this page."""
    candidates = (kind for kind in KINDS if kind.poll_path == path)
    return next((kind for kind in candidates if kind.signature and kind.signature.search(page)), GENERIC)
