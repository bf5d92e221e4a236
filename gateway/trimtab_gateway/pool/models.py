"""Which of a service's servers have which models. This module is pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

ModelCard = Mapping[str, Any]
"""One entry of `GET /v1/models`."""

MAX_MODELS = 10_000
"""Models that are read from one list. This bounds the memory that a faulty server can take."""
MAX_NAME_CHARACTERS = 1000
"""Bounds the memory of each entry, with room for names that are file paths."""
_CARD_FIELDS = {"owned_by": str, "parent": str, "max_model_len": int}
"""Fields that are passed on to clients. vLLM's `created` changes on every call, and its `root` reveals a file path."""


def parse_cards(entries: object) -> dict[str, ModelCard]:
    """Return the valid entries of a list of models by name, reduced to the fields that clients use."""
    cards: dict[str, ModelCard] = {}
    for entry in entries[:MAX_MODELS] if isinstance(entries, list) else ():
        if isinstance(entry, dict) and _is_short_text(entry.get("id")):
            fields = {name: entry[name] for name, kind in _CARD_FIELDS.items() if type(entry.get(name)) is kind}
            valid = {name: value for name, value in fields.items() if isinstance(value, int) or _is_short_text(value)}
            cards[entry["id"]] = {"id": entry["id"], **valid}
    return cards


def _is_short_text(value: object) -> bool:
    """Return whether a value can serve as a name."""
    return isinstance(value, str) and 0 < len(value) <= MAX_NAME_CHARACTERS and value.isprintable()


class ModelCatalog:
    """The models of one service, by server.

    Attributes:
        is_enabled: whether the servers are asked for their models. If not, any server may get any model.
        version: grows whenever the servers or their lists have changed.
    """

    def __init__(self) -> None:
        self.is_enabled = False
        self.version = 0
        self._remembered: dict[str, ModelCard] | None = {}  # None: to be merged from the lists
        self._endpoints: tuple[str, ...] = ()
        self._declared: tuple[str, ...] | None = None
        self._lists: dict[str, Mapping[str, ModelCard] | None] = {}  # None: asked, but it gave no list
        self._listing_counts: Counter[str] = Counter()  # by model, the servers that list it
        self._list_count = 0
        self._has_had_reply = False
        self._lacking: dict[str, set[str]] = {}  # caches `endpoints_without`

    def set_endpoints(self, endpoints: Sequence[str], declared: tuple[str, ...] | None) -> None:
        """Replace the servers, and the names that the policy lists in place of the discovered ones."""
        if (tuple(endpoints), declared) == (self._endpoints, self._declared):
            return
        last_models = self._merge_lists()
        self._endpoints = tuple(endpoints)
        self._declared = declared
        for endpoint in self._lists.keys() - set(endpoints):
            self._count_list(self._lists.pop(endpoint), -1)
        self._mark_changed(None if self._list_count else last_models)

    def record(self, endpoint: str, cards: Mapping[str, ModelCard] | None) -> None:
        """Store a server's list. None stands for a failed attempt, after which any earlier list stays in force."""
        known = self._lists.get(endpoint)
        is_unchanged = endpoint in self._lists and (cards is None or cards is known or cards == known)
        if is_unchanged or endpoint not in self._endpoints:
            return
        self._has_had_reply = True
        self._count_list(known, -1)
        self._count_list(cards, 1)
        self._lists[endpoint] = cards
        self._mark_changed(self._remembered if cards is None else None)

    def restore(self, cards: dict[str, ModelCard]) -> None:
        """Take the models that another gateway has stored, until a server lists its own."""
        self._mark_changed(cards)

    def _count_list(self, cards: Mapping[str, ModelCard] | None, sign: int) -> None:
        """Add a server's list to the counts, or subtract it if `sign` is -1."""
        if cards is None:
            return
        self._list_count += sign
        if sign > 0:
            self._listing_counts.update(cards.keys())
        else:
            self._listing_counts -= Counter(cards.keys())

    def _mark_changed(self, remembered: dict[str, ModelCard] | None) -> None:
        """Drop what was derived from the lists."""
        self.version += 1
        self._lacking = {}
        self._remembered = remembered

    @property
    def remembered(self) -> Mapping[str, ModelCard]:
        """The models that the servers last had, which stand in while there is no server."""
        return self._merge_lists()

    def _merge_lists(self) -> dict[str, ModelCard]:
        """Return `remembered`, which is built at most once for each version."""
        if self._remembered is None:
            self._remembered = {}
            for cards in self._lists.values():
                self._remembered.update(cards or {})
        return self._remembered

    def cards(self) -> Mapping[str, ModelCard]:
        """Return the models that clients may ask this service for, by name."""
        if self._declared is None:
            return self.remembered
        return {name: self.remembered.get(name, {"id": name}) for name in self._declared}

    def is_blank(self) -> bool:
        """Return whether nothing is known about the models, because no server has ever been asked."""
        return self._declared is None and not self._has_had_reply and not self.remembered

    def unasked(self) -> list[str]:
        """Return the servers whose first reply is still outstanding."""
        return [endpoint for endpoint in self._endpoints if endpoint not in self._lists] if self.is_enabled else []

    def endpoints_without(self, model: str) -> set[str]:
        """Return the servers that a request for this model must avoid.

        A model that no server lists may go to any of them, because servers can accept names that they do not list. A
        server that gives no list is assumed to have the models that all the others have.
        """
        if model not in self.remembered:
            return set()
        if model not in self._lacking:
            self._lacking[model] = self._find_lacking(model)
        return self._lacking[model]

    def _find_lacking(self, model: str) -> set[str]:
        """Compute `endpoints_without`."""
        if model not in self._listing_counts:
            return set()
        if not self.is_partial(model):
            return set(self._endpoints).difference(self._lists)
        return {endpoint for endpoint in self._endpoints if model not in (self._lists.get(endpoint) or ())}

    def is_partial(self, model: str) -> bool:
        """Return whether some servers list a model and others do not, as is common with adapters."""
        return 0 < self._listing_counts[model] < self._list_count

    def names_by_endpoint(self, names: Iterable[str]) -> dict[str, list[str]]:
        """Return, for each server, those of these models that it may get requests for."""
        found: dict[str, list[str]] = {endpoint: [] for endpoint in self._endpoints}
        for name in names:
            for endpoint in found.keys() - self._find_lacking(name):
                found[endpoint].append(name)
        return found
