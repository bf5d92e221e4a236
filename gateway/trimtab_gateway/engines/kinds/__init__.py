"""The kinds of model server. To add one, describe it in a file of its own and list it in `KINDS`."""

from __future__ import annotations

from collections.abc import Sequence

from trimtab_gateway.engines.kinds import llamacpp, ollama, sglang, vllm
from trimtab_gateway.engines.kinds.generic import GENERIC
from trimtab_gateway.engines.kinds.kind import Kind, ModelCard

__all__ = ["GENERIC", "KINDS", "SIGNATURE_PATHS", "Kind", "recognise_models", "recognise_page"]

KINDS = (
    vllm.VLLM,
    sglang.SGLANG,
    llamacpp.LLAMACPP,
    llamacpp.LLAMACPP_ROUTER,
    ollama.OLLAMA,
)
SIGNATURE_PATHS = tuple(dict.fromkeys(kind.poll_path for kind in KINDS if kind.signature))
"""The pages to try, in this order, on an LLM server whose list of models does not identify it."""


def recognise_models(cards: Sequence[ModelCard]) -> Kind:
    """Return the kind of server that lists these models."""
    return next((kind for kind in KINDS if any(map(kind.owns, cards))), GENERIC)


def recognise_page(path: str, page: bytes) -> Kind:
    """Return the kind of server that has this page."""
    candidates = (kind for kind in KINDS if kind.poll_path == path)
    return next((kind for kind in candidates if kind.signature and kind.signature.search(page)), GENERIC)
