"""Derives the services' settings from `--slo`, `--policy` and `--no-admission`."""

from __future__ import annotations

import argparse
import logging
from collections.abc import Collection
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from trimtab.contract import Admission, GatewaySettings
from trimtab_common.errors import ConfigError
from trimtab_gateway.admission.messages import describe_slo
from trimtab_gateway.admission.refusal import PATIENT_WAIT_SECONDS
from trimtab_gateway.admission.terms import PACING
from trimtab_gateway.commands.serve.balancer import check_balancer, is_left_to_envoy
from trimtab_gateway.standalone.names import Entry, name_services, service_name_of
from trimtab_gateway.standalone.supervisor import ServiceSettings
from trimtab_gateway.standalone.urls import MAX_SERVERS

_WITHOUT_POLICY = ServiceSettings(llm=GatewaySettings(prefix_aware=True), has_stated_slo=False)

log = logging.getLogger("gateway")


@dataclass(frozen=True, slots=True)
class Listing:
    """The servers that are listed outside the policies at the start, and the gateway's own URL."""

    in_arguments: tuple[Entry, ...] = ()
    in_file: tuple[Entry, ...] = ()
    own_url: str = ""


def service_settings(arguments: argparse.Namespace, listing: Listing | None = None) -> ServiceSettings:
    """Return the settings of all services. Raise `ConfigError` for an invalid SLO or policy."""
    if arguments.no_admission and (arguments.slo or arguments.slots):
        flag = "--slo" if arguments.slo else "--slots"
        raise ConfigError(f"{flag} has no effect with --no-admission; leave out one of them")
    listing = listing or Listing()
    policies = {}
    if arguments.policy:
        from trimtab_gateway.commands.serve.policy_files import read_policies

        policies = read_policies(Path(arguments.policy), listing.own_url)
    entries = (*(entry for policy in policies.values() for entry in policy.entries), *listing.in_arguments)
    names = {service_name_of(entry.name) for entry in (*entries, *listing.in_file) if entry.name}
    common = _WITHOUT_POLICY
    if len(policies) == 1 and names.isdisjoint(policies):
        _, common = policies.popitem()
    for name in sorted(policies.keys() - names):
        problem = f"the policy {name} has no servers; give it `urls`, or list them as {name}=URL"
        if not arguments.url_file:
            raise ConfigError(problem)
        log.warning("%s", problem)
    _check_entries(entries, policies)
    by_service = {name: _fill_from_flags(policy, arguments) for name, policy in policies.items()}
    settings = _apply_flags(common, arguments, arguments.slo, arguments.slots)
    return replace(settings, entries=entries, by_service=by_service)


def _check_entries(entries: Collection[Entry], policies: Collection[str]) -> None:
    """Raise `ConfigError` if there are too many servers, or one has two services or policies."""
    if (count := len({entry.url for entry in entries})) > MAX_SERVERS:
        raise ConfigError(f"{count} servers are listed, and the limit is {MAX_SERVERS}")
    named = name_services(entries)
    if named.problem:
        raise ConfigError(named.problem)
    for names in named.given_names.values():
        owners = sorted(set(map(service_name_of, names)).intersection(policies))
        if len(owners) > 1:
            raise ConfigError(
                f"the policies {' and '.join(owners)} have the same servers; keep one, with the names in routing.models"
            )


def _fill_from_flags(policy: ServiceSettings, arguments: argparse.Namespace) -> ServiceSettings:
    """Return one service's settings, with `--slo` and `--slots` where its own policy states nothing."""
    rules = policy.llm.admission or Admission()
    slo = [] if rules.latency_target_seconds or rules.inter_token_seconds else arguments.slo
    slots = None if rules.queue or policy.other.llm else arguments.slots
    return _apply_flags(policy, arguments, slo, slots)


def _apply_flags(
    settings: ServiceSettings, arguments: argparse.Namespace, slo: list[str], slots: int | None
) -> ServiceSettings:
    """Return the settings for LLM servers and for others, from those of a policy."""
    if slo:
        settings = replace(settings, has_stated_slo=True)
    targets = _read_slo(slo) if slo else {}
    llm_admission = replace(settings.llm.admission or Admission(), **targets) if settings.has_stated_slo else PACING
    llm = replace(settings.llm, llm=True, admission=llm_admission)
    if (arguments.prefill_min_bytes or 0) < 0:
        raise ConfigError("--prefill-min-bytes cannot be negative")
    llm = replace(llm, prefill_min_bytes=arguments.prefill_min_bytes, prefill_sidecar=arguments.prefill_sidecar)
    # A policy for an LLM applies whatever the servers do.
    other = llm if settings.other.llm else replace(settings.other, admission=_admission_for_others(llm_admission))
    settings = replace(settings, llm=llm, other=other)
    if slots:
        return _with_slots(settings, slots)
    if arguments.no_admission:
        other = replace(other, admission=None)
        return replace(settings, llm=replace(llm, admission=None), other=other, may_infer_slots=False)
    return settings


def _admission_for_others(rules: Admission) -> Admission | None:
    """Return what applies to servers without tokens: a concurrency limit, or else only a latency target."""
    if rules.queue is not None:
        return rules
    if rules.response_seconds is None:
        return None
    return Admission(response_seconds=rules.response_seconds, max_wait_seconds=rules.max_wait_seconds)


def _with_slots(settings: ServiceSettings, slots: int) -> ServiceSettings:
    """Return the settings with `--slots`. Raise `ConfigError` if the policy contradicts that."""
    rules = settings.other.admission or Admission(max_wait_seconds=(settings.llm.admission or PACING).max_wait_seconds)
    if settings.other.llm:
        raise ConfigError("--slots is for servers that are not LLMs; use the policy's concurrency.perInstance")
    if rules.queue is not None:
        raise ConfigError("--slots and the policy's concurrency both state the slots; leave out one of them")
    return replace(settings, other=replace(settings.other, admission=replace(rules, slots=slots)), has_slots=True)


def reread_settings(arguments: argparse.Namespace, listing: Listing, namespace: str) -> ServiceSettings | None:
    """Return the settings for the current `--policy`, or None if there is none or it is invalid."""
    if not arguments.policy:
        return None
    try:
        settings = service_settings(arguments, listing)
        check_balancer(arguments, settings)
    except ConfigError as error:
        log.warning("the last valid policy stays in use: %s", error)
        return None
    if settings.namespace != namespace:
        log.warning("%s: the policy's new name applies after a restart", arguments.policy)
    for name, own in (settings.by_service or {"": settings}).items():
        admission = "off, as Envoy balances" if is_left_to_envoy(arguments, own) else describe_admission(own)
        log.info("reloaded --policy %s; admission%s: %s", arguments.policy, name and f" of {name}", admission)
    return replace(settings, namespace=namespace)


def describe_admission(settings: ServiceSettings, *, is_enforced: bool = True) -> str:
    """Say when requests wait, and when they are refused.

    Args:
        is_enforced: whether every target can be enforced on all servers.
    """
    if settings.llm.admission is None:
        return "off"
    slots = settings.other.admission.slots if settings.other.admission else None
    waiting = f"requests wait for a free server, with {slots} at a time on each but an LLM engine" if slots else ""
    slo = describe_slo(settings.llm.admission) if settings.has_stated_slo else ""
    if not slo and settings.has_stated_slo:
        rules = settings.llm.admission
        seconds = PATIENT_WAIT_SECONDS if rules.max_wait_seconds is None else rules.max_wait_seconds
        return f"requests wait for a free server, and get status 429 after {seconds:g} s (--slo, --no-admission)"
    if not slo:
        example = "--slo latency=10s" if slots else "--slo ttft=2s,itl=100ms or --slo latency=10s"
        return f"{waiting or 'requests may wait for a free server'}; to shed load, state an SLO such as {example}"
    shedding = f"under overload, requests that would miss {slo} get status 429 (--slo, --no-admission)"
    if not is_enforced:
        shedding = f"{slo} cannot be enforced in full on these servers; see the warnings in the log"
    return f"{waiting}; {shedding}" if waiting else shedding


def _read_slo(values: list[str]) -> dict[str, Any]:
    """Return the targets of `--slo` as fields of `Admission`."""
    from trimtab_common.policy.base import Slo
    from trimtab_common.policy.slo_option import parse_slo

    objectives = parse_slo(values)
    fields = {"ttft": "first_token_seconds", "itl": "inter_token_seconds", "latency": "response_seconds"}
    if unused := objectives.keys() - fields.keys():
        raise ConfigError(f"--slo: {min(unused)} has no effect on admission control; use ttft, itl or latency")
    slo = Slo.model_validate(objectives)
    return {fields[name]: getattr(slo, name) for name in objectives}
