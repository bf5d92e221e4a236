"""Which of a service's servers have which models. This module is pure."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from math import inf

from trimtab_gateway.profiles.catalog import Profiles, shipped_profiles
from trimtab_gateway.profiles.profile import ModelCard, Profile

MAX_MODELS = 10_000
"""Models that are read from one list. This bounds the memory that a faulty server can take."""
MAX_NAME_CHARACTERS = 1000
"""Bounds the memory of each entry, with room for names that are file paths."""
MAX_ACCEPTED_NAMES = 100
"""Names that are remembered for servers whose list cannot be read. Such a server may accept any name."""
MAX_ALIASES = 16
"""Aliases that are read for one model."""
_CARD_FIELDS = {"owned_by": str, "parent": str, "max_model_len": int}
"""Fields that are passed on to clients. vLLM's `created` changes on every call, and its `root` reveals a file path."""
_DERIVED_PROPERTIES = (
    "profiles",
    "has_slot_caches",
    "servers_differ",
    "shortest_context_tokens",
    "_aliases",
    "_vllm_endpoints",
)


class ModelList(dict[str, ModelCard]):
    """One server's models by name.

    Attributes:
        profile: the one that its complete entries identify.
    """

    profile: Profile


def parse_cards(entries: object, profiles: Profiles | None = None) -> ModelList:
    """Return the valid entries of a list of models by name, reduced to the fields that clients use."""
    entries = entries[:MAX_MODELS] if isinstance(entries, list) else []
    valid = [entry for entry in entries if isinstance(entry, dict) and is_valid_name(entry.get("id"))]
    cards = ModelList({entry["id"]: _reduce(entry) for entry in valid})
    cards.profile = (profiles or shipped_profiles()).recognise_models(valid)
    return cards


def _reduce(entry: ModelCard) -> ModelCard:
    """Return the valid fields of an entry that clients use."""
    fields = {name: entry[name] for name, kind in _CARD_FIELDS.items() if type(entry.get(name)) is kind}
    valid = {name: value for name, value in fields.items() if isinstance(value, int) or is_valid_name(value)}
    if (aliases := entry.get("aliases")) and isinstance(aliases, list):
        valid["aliases"] = list(filter(is_valid_name, aliases[:MAX_ALIASES]))
    if isinstance(meta := entry.get("meta"), dict) and type(meta.get("n_ctx")) is int and meta["n_ctx"] > 0:
        valid["meta"] = {"n_ctx": meta["n_ctx"]}
    return {"id": entry["id"], **valid}


def is_valid_name(value: object) -> bool:
    """Return whether a value can serve as a name."""
    return isinstance(value, str) and 0 < len(value) <= MAX_NAME_CHARACTERS and value.isprintable()


def context_tokens_of(card: ModelCard) -> float:
    """Return a model's context length; infinity if it is not listed."""
    tokens: int = card.get("max_model_len", 0)
    return tokens if tokens > 0 else inf


def merge_cards(lists: Iterable[Mapping[str, ModelCard]]) -> dict[str, ModelCard]:
    """Return the models of several lists, each with its longest context."""
    merged: dict[str, ModelCard] = {}
    for cards in {id(cards): cards for cards in lists}.values():  # equal lists are usually one object
        for name, card in cards.items():
            if card.get("max_model_len", 0) >= merged.get(name, card).get("max_model_len", 0):
                merged[name] = card
    return merged


class ModelCatalog:
    """The models of one service, by server.

    Attributes:
        is_enabled: whether the servers are asked for their models. If not, any server may get any model.
        version: grows whenever the servers or their lists have changed.
    """

    def __init__(self, profiles: Profiles | None = None) -> None:
        self.all_profiles = profiles or shipped_profiles()
        self.is_enabled = False
        self.version = 0
        self._remembered: dict[str, ModelCard] | None = {}  # None: to be merged from the lists
        self._endpoints: tuple[str, ...] = ()
        self._declared: tuple[str, ...] | None = None
        self._lists: dict[str, Mapping[str, ModelCard] | None] = {}  # None: asked, but it gave no list
        self._profiles: dict[str, Profile] = {}
        self._native_lists: dict[str, Mapping[str, ModelCard]] = {}  # from each profile's `listing`
        self._listing_counts: Counter[str] = Counter()  # by model, the servers that list it
        self._list_count = 0
        self._has_had_reply = False
        self._lacking: dict[str, set[str]] = {}  # caches `endpoints_without`
        self._added: set[str] = set()  # the models that a running server has added to its list
        self._new_names: set[str] = set()  # those of them that `take_new_names` has yet to return

    def set_endpoints(self, endpoints: Sequence[str], declared: tuple[str, ...] | None) -> None:
        """Replace the servers, and the names that the policy lists in place of the discovered ones."""
        if (tuple(endpoints), declared) == (self._endpoints, self._declared):
            return
        last_models = self._merge_lists()
        self._endpoints = tuple(endpoints)
        self._declared = declared
        for endpoint in self._lists.keys() - set(endpoints):
            self._count_list(self._lists.pop(endpoint), -1)
            self._native_lists.pop(endpoint, None)
        self._profiles = {endpoint: self._profiles[endpoint] for endpoint in endpoints if endpoint in self._profiles}
        self._mark_changed(None if self._list_count else last_models)

    def record(self, endpoint: str, cards: Mapping[str, ModelCard] | None) -> None:
        """Store a server's list. None stands for a failed attempt, after which any earlier list stays in force."""
        self._record_list(endpoint, cards)
        if cards is None:
            return
        profile = cards.profile if isinstance(cards, ModelList) else self.all_profiles.recognise_models(cards.values())
        if not profile.is_generic or self.profile_of(endpoint).is_generic:
            self.record_profile(endpoint, profile)

    def record_profile(self, endpoint: str, profile: Profile) -> None:
        """Store what a server has been recognised as."""
        if profile is not self._profiles.get(endpoint) and endpoint in self._endpoints:
            self._profiles[endpoint] = profile
            if profile.lists_only_natively and self._lists.get(endpoint) is None:
                self._lists.pop(endpoint, None)  # it has been asked in the wrong API
            self._mark_changed(self._remembered)

    def record_native_list(self, endpoint: str, entries: Mapping[str, ModelCard]) -> None:
        """Store a server's models as its own API lists them. They stand in for a missing `GET /v1/models`."""
        profile = self.profile_of(endpoint)
        if profile.listing is not None and not profile.lists_models:
            self.record_names(endpoint, [name for name, entry in entries.items() if profile.listing.is_usable(entry)])
        if endpoint in self._lists:
            self._native_lists[endpoint] = entries

    def record_names(self, endpoint: str, names: Iterable[str]) -> None:
        """Store the models of a server that lacks OpenAI's API, and leave its profile as it is."""
        self._record_list(endpoint, parse_cards([{"id": name} for name in names]))

    def _record_list(self, endpoint: str, cards: Mapping[str, ModelCard] | None) -> None:
        """Store a server's list, and note the models that it has added."""
        known = self._lists.get(endpoint)
        is_unchanged = endpoint in self._lists and (cards is None or cards is known or cards == known)
        if is_unchanged or endpoint not in self._endpoints:
            return
        self._has_had_reply = True
        if known is not None and cards is not None:
            added = cards.keys() - known.keys()
            self._new_names |= added - self._listing_counts.keys()
            self._added = {name for name in self._added if name in self._listing_counts} | added
        self._count_list(known, -1)
        self._count_list(cards, 1)
        self._lists[endpoint] = cards
        self._mark_changed(self._remembered if cards is None else None)

    def restore(self, cards: dict[str, ModelCard]) -> None:
        """Take the models that another gateway has stored, until a server lists its own."""
        self._mark_changed(cards)

    def record_accepted(self, model: str) -> None:
        """Take a name for which a request has succeeded, until a server lists its models."""
        known = self.remembered
        if not self._list_count and model not in known and len(known) < MAX_ACCEPTED_NAMES and is_valid_name(model):
            self._mark_changed({**known, model: {"id": model}})

    def take_new_names(self) -> set[str]:
        """Return the models that running servers have added to the service since the last call."""
        names = self._new_names
        self._new_names = set()
        return names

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
        for name in _DERIVED_PROPERTIES:
            vars(self).pop(name, None)

    @property
    def remembered(self) -> Mapping[str, ModelCard]:
        """The models that the servers last had, which stand in while there is no server."""
        return self._merge_lists()

    def _merge_lists(self) -> dict[str, ModelCard]:
        """Return `remembered`, which is built at most once for each version."""
        if self._remembered is None:
            self._remembered = merge_cards(filter(None, self._lists.values()))
        return self._remembered

    @cached_property
    def servers_differ(self) -> bool:
        """Whether the servers list different models or context lengths."""
        lists = [cards for cards in self._lists.values() if cards is not None]
        return any(cards is not lists[0] and cards != lists[0] for cards in lists)

    @cached_property
    def shortest_context_tokens(self) -> float:
        """The shortest context length of any model on any server; infinity if none is listed."""
        distinct = {id(cards): cards for cards in self._lists.values() if cards}
        return min((context_tokens_of(card) for cards in distinct.values() for card in cards.values()), default=inf)

    @cached_property
    def profiles(self) -> set[Profile]:
        """The profiles of the servers that have listed their models, or have been recognised otherwise."""
        return set(self._profiles.values()) - {self.all_profiles.http}

    @cached_property
    def has_slot_caches(self) -> bool:
        """Whether any server holds a copy of the prompt in each slot."""
        return not all(profile.cache.shares_prefixes for profile in self.profiles)

    @cached_property
    def _aliases(self) -> dict[str, str]:
        """The listed name for each other name by which the servers know a model."""
        known = self.remembered
        lists = {(self.profile_of(endpoint), id(cards)): cards for endpoint, cards in self._lists.items() if cards}
        lists = lists or {(self.all_profiles.recognise_models(known.values()), id(known)): known}
        aliases: dict[str, str] = {}
        for (profile, _), cards in lists.items():
            aliases |= {alias: name for name, card in cards.items() for alias in profile.aliases(card)}
        return {alias: name for alias, name in aliases.items() if alias not in known}

    @cached_property
    def _vllm_endpoints(self) -> set[str]:
        """The servers that have listed their models, and do not say that they are something other than vLLM."""
        first_cards = {endpoint: next(iter(cards.values())) for endpoint, cards in self._lists.items() if cards}
        vllm = self.all_profiles["vllm"]
        return {endpoint for endpoint, card in first_cards.items() if "owned_by" not in card or vllm.owns(card)}

    def profile_of(self, endpoint: str) -> Profile:
        """Return a server's profile, which is `http` until it is recognised."""
        return self._profiles.get(endpoint, self.all_profiles.http)

    def has_list(self, endpoint: str) -> bool:
        """Return whether a server's models are known."""
        return bool(self._lists.get(endpoint))

    def native_list(self, path: str) -> dict[str, ModelCard]:
        """Return the models that the servers list at a path of their own API, by name."""
        merged: dict[str, ModelCard] = {}
        for endpoint, entries in sorted(self._native_lists.items()):
            listing = self.profile_of(endpoint).listing
            if listing is not None and listing.path == path:
                merged |= {
                    name: each for name, each in entries.items() if name not in merged or listing.is_usable(each)
                }
        return merged

    def cards(self) -> Mapping[str, ModelCard]:
        """Return the models that clients may ask this service for, by name."""
        if self._declared is None:
            return self.remembered
        return {name: self.remembered.get(name, {"id": name}) for name in self._declared}

    def names(self) -> list[str]:
        """Return the names by which clients may select the models in `cards`."""
        cards = self.cards()
        return [*cards, *(alias for alias, name in self._aliases.items() if name in cards and alias not in cards)]

    def listed_name(self, model: str) -> str:
        """Return the name under which the servers list a model that a client asks for."""
        return self._aliases.get(model, model)

    def context_tokens(self, endpoint: str, model: str) -> float:
        """Return a server's context length for a model; infinity if it is unknown. An adapter has that of its base."""
        cards = self._lists.get(endpoint)
        if not cards:
            return inf
        default = next(iter(cards.values()))
        card = cards.get(self._aliases.get(model, model), default)
        return context_tokens_of(card if "max_model_len" in card else cards.get(card.get("parent", ""), card))

    def shared_context_tokens(self, endpoint: str, model: str) -> float:
        """Return the length of the context that a server's slots share; infinity if none is shared or listed."""
        cards = self._lists.get(endpoint)
        if not cards or not self.profile_of(endpoint).cache.shares_context:
            return inf
        card = cards.get(self.listed_name(model)) or next(iter(cards.values()))
        return card["meta"]["n_ctx"] if "meta" in card else self.context_tokens(endpoint, model)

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
        model = self._aliases.get(model, model)
        if model not in self.remembered:
            return set()
        if model not in self._lacking:
            self._lacking[model] = self._find_lacking(model)
        return self._lacking[model]

    def endpoints_that_may_load(self, model: str) -> set[str]:
        """Return the servers that lack a model and might load it on demand, unless it is known to be no adapter."""
        card = self.remembered.get(model)
        if card is None:
            return self._vllm_endpoints
        may_be_adapter = model in self._added or ("parent" in card and self.all_profiles["vllm"].owns(card))
        return self.endpoints_without(model) & self._vllm_endpoints if may_be_adapter else set()

    def _find_lacking(self, model: str) -> set[str]:
        """Compute `endpoints_without`."""
        if model not in self._listing_counts:
            return set()
        if not self.is_partial(model):
            return set(self._endpoints).difference(self._lists)
        return {endpoint for endpoint in self._endpoints if model not in (self._lists.get(endpoint) or ())}

    def is_partial(self, model: str) -> bool:
        """Return whether some servers list a model and others do not, as is common with adapters."""
        return 0 < self._listing_counts[self._aliases.get(model, model)] < self._list_count

    def names_by_endpoint(self, names: Iterable[str]) -> dict[str, list[str]]:
        """Return, for each server, those of these models that it may get requests for."""
        found: dict[str, list[str]] = {endpoint: [] for endpoint in self._endpoints}
        for name in names:
            for endpoint in found.keys() - self._find_lacking(self._aliases.get(name, name)):
                found[endpoint].append(name)
        return found
