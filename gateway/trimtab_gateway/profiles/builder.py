"""Builds a `Profile` from a valid YAML document. This module is pure."""

import re
from collections.abc import Callable, Collection, Mapping
from typing import Any

from trimtab_gateway.engines.readers import build_reader
from trimtab_gateway.profiles.combine_rules import DEFAULT_SHARED_KEYS, CombineRule
from trimtab_gateway.profiles.outcome import OutcomeRules, as_text
from trimtab_gateway.profiles.patterns import RoutePattern
from trimtab_gateway.profiles.profile import (
    CacheRules,
    ModelCard,
    ModelListing,
    ModelTest,
    PageTest,
    Profile,
    StateRules,
)
from trimtab_gateway.profiles.routes import PromptApi, Route, RouteClass, RouteTable

type Document = Mapping[str, Any]


def _tag_aliases(card: ModelCard) -> set[str]:
    """Return the name without its implied tag, and both in lower case."""
    names = {card["id"], card["id"].removesuffix(":latest")}
    return names | {name.lower() for name in names}


ALIASES: Mapping[str, Callable[[ModelCard], Collection[str]]] = {
    "none": lambda _: (),
    "adapter": lambda card: [f"{card['parent']}:{card['id']}"] if "parent" in card else [],
    "listed": lambda card: list(card.get("aliases", ())),
    "tag": _tag_aliases,
}


def merge(base: Document, extension: Document) -> Document:
    """Return a document with an extension's lists before its own, and the extension's other values in their place."""
    merged = {**base, **extension}
    for name in base.keys() & extension.keys():
        if isinstance(base[name], list):
            merged[name] = [*extension[name], *base[name]]
        elif name in ("recognise", "models", "cache", "state"):
            merged[name] = merge(base[name], extension[name])
    return merged


def build_profile(document: Document, *, lists_models: bool) -> Profile:
    """Build a profile from a document that has all that it inherits."""
    recognise = document.get("recognise", {})
    models = document.get("models", {})
    load = document.get("load", {})
    is_llm = document.get("llm", False)
    return Profile(
        name=document["name"],
        title=document.get("title", document["name"]),
        is_llm=is_llm,
        batches=document.get("batches", is_llm),
        stops_on_disconnect=document.get("stopsOnDisconnect", is_llm),
        keeps_connections=document.get("keepsConnections", False),
        lists_models=lists_models,
        has_allowlist=is_llm or document.get("unlistedRoutes") == "admin",
        model_test=_build_model_test(recognise.get("model")),
        pages=tuple(map(_build_page_test, recognise.get("pages", ()))),
        ready=_build_page_test(document["ready"]) if "ready" in document else None,
        poll_path=load.get("path", ""),
        reader=build_reader(load),
        aliases=ALIASES[models.get("aliases", "none")],
        accepts_any_model=models.get("acceptsAnyName", False),
        swaps_models=models.get("swaps", False),
        listing=_build_listing(models["listing"]) if "listing" in models else None,
        cache=_build_cache(document.get("cache", {})),
        state=_build_state(document.get("state", {})),
        own_routes=RouteTable(map(_build_route, document.get("routes", ()))),
        combine_rules=tuple(map(_build_combine_rule, document.get("combine", ()))),
    )


def _build_model_test(fields: Document | None) -> ModelTest | None:
    return ModelTest(fields.get("owner", ""), fields.get("has", ""), fields.get("nameContains", "")) if fields else None


def _build_page_test(fields: Document) -> PageTest:
    pattern = re.compile(fields.get("matches", "").encode(), re.MULTILINE)
    return PageTest(fields["path"], pattern, _build_model_test(fields.get("ifModels")))


def _build_listing(fields: Document) -> ModelListing:
    pattern = RoutePattern(fields["route"])
    return ModelListing(pattern.methods[0], pattern.paths[0], fields.get("field", ""), fields.get("where", {}))


def _build_cache(fields: Document) -> CacheRules:
    return CacheRules(
        shares_prefixes=fields.get("sharedPrefixes", True),
        shares_context=fields.get("sharedContext", False),
        is_only_in_slots=fields.get("onlyInSlots", False),
    )


def _build_state(fields: Document) -> StateRules:
    return StateRules(
        ids=tuple(fields.get("ids", ())),
        client_ids=tuple(fields.get("clientIds", ())),
        has_cookie=fields.get("cookie", False),
        files=re.compile(fields["files"]) if "files" in fields else None,
        files_collide=fields.get("filesCollide", False),
        may_be_shared=fields.get("mayBeShared", False),
    )


def _build_prompt_api(fields: Document) -> PromptApi:
    return PromptApi(
        fields=tuple(fields["fields"]),
        output_limit=tuple(fields.get("outputLimit", "max_tokens").split(".")),
        streams_by_default=fields.get("streamsByDefault", False),
        ignores_rank=fields.get("ignoresRank", False),
    )


def _build_outcome(fields: Document) -> OutcomeRules:
    return OutcomeRules(
        field=fields["field"],
        succeeded=tuple(map(as_text, fields.get("succeeded", ()))),
        failed=tuple(map(as_text, fields.get("failed", ()))),
        cancelled=tuple(map(as_text, fields.get("cancelled", ()))),
        error=fields.get("error", ""),
        path=fields.get("path", ""),
        queue_path=fields.get("queuePath", ""),
    )


def _build_combine_rule(fields: Document) -> CombineRule:
    return CombineRule(
        patterns=tuple(map(RoutePattern, fields["match"])),
        input_keys=tuple(fields["input"].split(".")),
        output_key=fields.get("output", ""),
        is_text=fields.get("text", False),
        index_key=fields.get("index", ""),
        usage_keys=tuple(fields.get("usage", ())),
        shared_keys=frozenset(fields.get("shared", DEFAULT_SHARED_KEYS)),
        unless_keys=tuple(tuple(key.split(".")) for key in fields.get("unless", ())),
        row_number_keys=tuple(fields["rowNumbers"].split(".")) if "rowNumbers" in fields else (),
    )


def _build_route(fields: Document) -> Route:
    route_class = RouteClass(fields["class"])
    is_command = route_class is RouteClass.COMMAND
    return Route(
        route_class,
        tuple(RoutePattern(text, covers_subpaths=is_command) for text in fields["match"]),
        on_any_server=fields.get("onAnyServer", False),
        uses_model=fields.get("usesModel", True),
        model_field=fields.get("modelField", ""),
        fleet=fields.get("fleet", "one"),
        clears_prefix_cache=fields.get("clearsPrefixCache", False),
        prompt=_build_prompt_api(fields["prompt"]) if "prompt" in fields else None,
        issues=tuple(fields.get("issues", ())),
        issues_files=fields.get("issuesFiles", False),
        starts_task=fields.get("startsTask", False),
        outcome=_build_outcome(fields["outcome"]) if "outcome" in fields else None,
        awaits_task=fields.get("awaitsTask", False),
        starts_session=fields.get("session", True),
        by_address=fields.get("byAddress", False),
        is_full_duplex=fields.get("fullDuplex", False),
        is_repeatable=fields.get("repeatable", False),
        forbids_repeats=fields.get("repeatable") is False,
        refuses_before_work=fields.get("refusesBeforeWork", False),
        state_field=fields.get("stateField", ""),
    )
