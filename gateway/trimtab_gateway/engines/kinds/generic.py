"""Any other server. It is never polled, so the gateway relies on its own counts."""

from __future__ import annotations

from trimtab_gateway.engines.kinds.kind import Kind, ModelCard


def adapter_aliases(card: ModelCard) -> list[str]:
    """Return `BASE:adapter`, which selects an adapter in SGLang and the servers that are built on it."""
    return [f"{card['parent']}:{card['id']}"] if "parent" in card else []


GENERIC = Kind(name="OpenAI-compatible", aliases=adapter_aliases)
