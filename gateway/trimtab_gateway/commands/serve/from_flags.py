"""Translates the flags of `trimtab serve` into a policy, which is then read like any other. This module is pure."""

import argparse
from dataclasses import replace
from typing import Any

from trimtab.contract import Balancing
from trimtab_common.errors import ConfigError
from trimtab_common.policy.base import Slo
from trimtab_common.policy.schema import Admission, Concurrency, Routing
from trimtab_common.policy.slo_option import parse_slo
from trimtab_common.policy.standalone import StandaloneSpec
from trimtab_gateway.pool.limits import PACING
from trimtab_gateway.pool.settings import ServiceSettings
from trimtab_gateway.standalone.fleet import ServerKind, SettingsByKind

TARGETS = ("ttft", "itl", "latency")
PICKER_OPTIONS = ("slo", "combine", "slots", "sticky", "timeout", "prefill", "decode", "prefix_key_file")
_IGNORES_LLM_TARGETS = "ttft and itl are not enforced, because its servers are not LLMs; state a latency target"
_IGNORES_SLOTS = (
    "--slots does not apply to an LLM engine, which batches; state its slots as concurrency.perInstance "
    "in a policy, or use --slo"
)


def describe_service(written: StandaloneSpec, flags: argparse.Namespace, *, is_own: bool) -> SettingsByKind:
    """Return a service's settings for each kind of server. Raise `ConfigError` if the flags contradict its policy.

    Args:
        is_own: whether the policy is for this service alone. The flags then only fill in what it leaves out.
    """
    _check_flags(flags)
    _check_balancer(written, flags)
    targets = {name: getattr(written.slo, name) for name in TARGETS if written.slo.sets(name)}
    if not (is_own and targets):
        targets |= _parse_targets(flags.slo)
    slots = _slots_from_flag(written, flags.slots, is_own=is_own)
    spec = written.for_servers(are_llms=written.is_llm)  # a token target from a flag makes no server an LLM
    spec = spec.model_copy(update={"slo": Slo.model_construct(**targets), "routing": _routing(written, flags)})
    _check_combining(spec, flags, has_slots=bool(slots or spec.stated_slots))
    return {kind: _describe_for(kind, spec, slots, may_hold=not flags.no_admission) for kind in ServerKind}


def _describe_for(kind: ServerKind, spec: StandaloneSpec, slots: int | None, *, may_hold: bool) -> ServiceSettings:
    """Complete a policy as its author would for this kind of server, and return its settings."""
    changes: dict[str, Any] = {}
    notices = []
    # A server that runs a stated number of chats at once does not batch them as an engine does.
    has_slots = may_hold and bool(slots or spec.stated_slots)
    is_engine = kind in (ServerKind.LLM_ENGINE, ServerKind.UNBATCHED_ENGINE)
    is_llm = spec.is_llm or is_engine or (kind is ServerKind.OPENAI_COMPATIBLE and not has_slots)
    limits_embeddings = slots and kind is ServerKind.UNBATCHED_ENGINE and spec.routing and spec.routing.combine
    if slots and is_llm and not limits_embeddings:
        notices.append(_IGNORES_SLOTS)
    elif slots and not is_llm:
        changes["concurrency"] = Concurrency.model_construct(perInstance=slots)
    if spec.slo.tokens and not (is_llm or spec.concurrency):
        changes["slo"] = Slo.model_construct()
        if spec.slo.sets("latency"):
            changes["slo"] = Slo.model_construct(latency=spec.slo.latency)
        elif may_hold:
            notices.append(_IGNORES_LLM_TARGETS)
    asks_for_admission = spec.admission is not None
    spec = _with_implied_admission(spec.for_servers(are_llms=is_llm).model_copy(update=changes), may_hold=may_hold)
    settings = replace(
        ServiceSettings.from_policy(spec),
        has_openai_api=kind is not ServerKind.PLAIN,
        may_hold_tasks=asks_for_admission or spec.slo.sets_latency_target,
        notices=tuple(notices),
        concurrency=spec.concurrency,  # without a controller, an adaptive limit stays at its baseline
    )
    if not may_hold:
        return replace(settings, slots=None, may_infer_slots=False)
    if is_llm and settings.admission is None:
        settings = replace(settings, admission=PACING, has_stated_slo=False)
    if limits_embeddings and settings.admission is not None:  # these slots leave an LLM's generations alone
        return replace(settings, slots=slots, admission=replace(settings.admission, slots=slots))
    return settings


def _with_implied_admission(spec: StandaloneSpec, *, may_hold: bool) -> StandaloneSpec:
    """Give a policy `admission` exactly if there is something to admit by. In `serve`, a target has no other use."""
    if not may_hold:
        return spec.model_copy(update={"admission": None})
    has_basis = spec.slo.sets_latency_target or spec.concurrency or (spec.is_llm and spec.admission)
    admission = spec.admission or Admission.model_construct()
    return spec.model_copy(update={"admission": admission if has_basis else None})


def _routing(written: StandaloneSpec, flags: argparse.Namespace) -> Routing:
    """Return the policy's `routing` with the fields that flags set."""
    routing = written.routing or Routing.model_construct()
    changes = {
        "sticky": routing.sticky or flags.sticky,
        "combine": routing.combine if "combine" in routing.model_fields_set else flags.combine,
        "combineLimit": routing.combineLimit or flags.combine_limit,
        "prefillMinBytes": flags.prefill_min_bytes,
        "prefillSidecar": flags.prefill_sidecar,
    }
    return routing.model_copy(update=changes)


def _parse_targets(values: list[str]) -> dict[str, float]:
    """Return the targets of `--slo` in seconds."""
    objectives = parse_slo(values)
    if unused := objectives.keys() - set(TARGETS):
        raise ConfigError(f"--slo: {min(unused)} has no effect on admission control; use ttft, itl or latency")
    slo = Slo.model_validate(objectives)
    return {name: getattr(slo, name) for name in objectives}


def _slots_from_flag(written: StandaloneSpec, slots: int | None, *, is_own: bool) -> int | None:
    """Return the value of `--slots` if it applies beside this policy."""
    if not (slots and (written.is_llm or written.concurrency)):
        return slots
    if is_own:
        return None
    if written.is_llm:
        raise ConfigError("--slots is for servers that are not LLMs; use the policy's concurrency.perInstance")
    raise ConfigError("--slots and the policy's concurrency both state the slots; leave out one of them")


def _check_flags(flags: argparse.Namespace) -> None:
    """Raise `ConfigError` if the flags could not stand in one policy."""
    if flags.no_admission and (flags.slo or flags.slots):
        flag = "--slo" if flags.slo else "--slots"
        raise ConfigError(f"{flag} has no effect with --no-admission; leave out one of them")
    if (flags.prefill_min_bytes or 0) < 0:
        raise ConfigError("--prefill-min-bytes cannot be negative")


def _check_combining(spec: StandaloneSpec, flags: argparse.Namespace, *, has_slots: bool) -> None:
    """Raise `ConfigError` if a setting for combining could not take effect."""
    routing = spec.routing or Routing.model_construct()
    if not routing.combine:
        if routing.combineLimit and not flags.combine:
            limit = "--combine-limit" if flags.combine_limit else "the policy's routing.combineLimit"
            raise ConfigError(f"{limit} has no effect without --combine or routing.combine")
        return
    setting = "--combine" if flags.combine else "the policy's routing.combine"
    if flags.no_admission:
        raise ConfigError(f"{setting} has no effect with --no-admission; leave out one of them")
    if not has_slots:
        raise ConfigError(
            f"{setting} needs slots, because only waiting requests are combined; add --slots N, or a policy's "
            "concurrency.perInstance without queue, output, adaptive or a higher min"
        )


def _check_balancer(written: StandaloneSpec, flags: argparse.Namespace) -> None:
    """Raise `ConfigError` if the balancing is left to Envoy, and a flag or the policy needs the picker."""
    routing = written.routing or Routing.model_construct()
    if (routing.balancer or flags.balancer) != Balancing.ENVOY:
        return
    cause = "the policy's routing.balancer: envoy" if routing.balancer else "--balancer=envoy"
    given = [f"--{name.replace('_', '-')}" for name in PICKER_OPTIONS if getattr(flags, name)]
    given += [f"the policy's routing.{name}" for name in ("timeout", "sticky", "combine") if getattr(routing, name)]
    if given:
        raise ConfigError(f"{given[0]} needs the picker; leave out either it or {cause}")
    if (written.slo.sets_latency_target or written.admission or written.concurrency) and not flags.no_admission:
        raise ConfigError(
            f"--policy {flags.policy}: its SLO, admission or concurrency limit needs the picker; "
            f"leave out {cause}, or add --no-admission"
        )
