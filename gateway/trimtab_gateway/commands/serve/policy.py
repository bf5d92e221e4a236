"""Derives the services' settings from `--slo`, `--policy` and `--no-admission`."""

from __future__ import annotations

import argparse
import logging
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from trimtab.contract import Admission
from trimtab_common.errors import ConfigError, PolicyError
from trimtab_gateway.admission.hold_queue import PACING
from trimtab_gateway.admission.messages import describe_slo
from trimtab_gateway.admission.refusal import PATIENT_WAIT_SECONDS
from trimtab_gateway.commands.serve.balancer import check_balancer, is_left_to_envoy
from trimtab_gateway.standalone.supervisor import ServiceSettings

USED_FIELDS = {
    "instances": None,
    "signals": None,
    "admission": None,
    "slo": ("ttft", "itl", "latency"),
    "routing": ("prefixAware", "models", "dataParallelSize", "offloadedCacheTokens", "balancer"),
    "concurrency": ("perInstance", "min", "max", "queue"),
    "jobs": None,
}
"""The sections of a policy that `serve` uses, or that every policy needs, with their fields; None stands for all."""

log = logging.getLogger("gateway")


def service_settings(arguments: argparse.Namespace) -> ServiceSettings:
    """Return the settings for LLM servers and for others. Raise `ConfigError` for an invalid SLO or policy."""
    if arguments.no_admission and (arguments.slo or arguments.slots):
        flag = "--slo" if arguments.slo else "--slots"
        raise ConfigError(f"{flag} has no effect with --no-admission; leave out one of them")
    settings = _read_policy(Path(arguments.policy)) if arguments.policy else ServiceSettings(has_stated_slo=False)
    if arguments.slo:
        settings = replace(settings, has_stated_slo=True)
    targets = _read_slo(arguments.slo) if arguments.slo else {}
    llm_admission = replace(settings.llm.admission or Admission(), **targets) if settings.has_stated_slo else PACING
    is_prefix_aware = settings.llm.prefix_aware or not arguments.policy
    llm = replace(settings.llm, llm=True, prefix_aware=is_prefix_aware, admission=llm_admission)
    if (arguments.prefill_min_bytes or 0) < 0:
        raise ConfigError("--prefill-min-bytes cannot be negative")
    llm = replace(llm, prefill_min_bytes=arguments.prefill_min_bytes, prefill_sidecar=arguments.prefill_sidecar)
    # A policy for an LLM applies whatever the servers do.
    other = llm if settings.other.llm else replace(settings.other, admission=_admission_for_others(llm_admission))
    settings = replace(settings, llm=llm, other=other)
    if arguments.slots:
        return _with_slots(settings, arguments.slots)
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


def reread_settings(arguments: argparse.Namespace, namespace: str) -> ServiceSettings | None:
    """Return the settings for the current `--policy`, or None if there is none or it is invalid."""
    if not arguments.policy:
        return None
    try:
        settings = service_settings(arguments)
        check_balancer(arguments, settings)
    except ConfigError as error:
        log.warning("the last valid policy stays in use: %s", error)
        return None
    if settings.namespace != namespace:
        log.warning("%s: the policy's new name applies after a restart", arguments.policy)
    admission = "off, as Envoy balances" if is_left_to_envoy(arguments, settings) else describe_admission(settings)
    log.info("reloaded --policy %s; admission: %s", arguments.policy, admission)
    return replace(settings, namespace=namespace)


def describe_admission(settings: ServiceSettings, *, is_enforced: bool = True) -> str:
    """Say when requests wait, and when they are refused.

    Args:
        is_enforced: whether every target can be enforced on all servers.
    """
    if settings.llm.admission is None:
        return "off"
    slots = settings.other.admission.slots if settings.other.admission else None
    waiting = f"requests wait for a free server, with {slots} at a time on each" if slots else ""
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


def _read_policy(path: Path) -> ServiceSettings:
    """Return the settings of the only policy in a file, and warn about the fields that `serve` does not use."""
    from trimtab_common.policy.concurrency_limit import base_limit
    from trimtab_common.policy.gateway_settings import gateway_settings
    from trimtab_common.policy.load import load_paths
    from trimtab_common.policy.schema import Admission as AdmissionSection

    loaded = load_paths([path])
    # Only the controller needs the GPU pool, which may be stated in another file.
    faults = tuple(fault for fault in loaded.faults if not (loaded.policies and fault.field == "spec.scaling.gpuPool"))
    if faults:
        raise PolicyError(faults)
    if len(loaded.policies) != 1:
        raise ConfigError(f"--policy {path}: expected one policy, found {len(loaded.policies)}")
    (item,) = loaded.policies
    if unused := _unused_fields(item.source.get("spec")):
        log.warning("%s: these fields need the controller, and have no effect here: %s", path, ", ".join(unused))
    spec = item.policy.spec
    stated = gateway_settings(spec.model_copy(update={"admission": spec.admission or AdmissionSection()}))
    is_prefix_aware = spec.routing is None or spec.routing.prefixAware is not False
    llm = replace(stated, prefix_aware=is_prefix_aware)
    has_stated_slo = spec.slo.sets_latency_target or bool(spec.admission or spec.concurrency)
    settings = ServiceSettings(item.policy.metadata.name, llm, stated, has_stated_slo=has_stated_slo)
    return replace(settings, limit_for=partial(base_limit, spec.concurrency)) if spec.concurrency else settings


def _unused_fields(spec: dict[str, object]) -> list[str]:
    """Return the dotted names of the fields of a policy's `spec` that have no effect."""
    unused = [name for name in spec if name not in USED_FIELDS and (name, spec[name]) != ("mode", "enforce")]
    for section, used in USED_FIELDS.items():
        written = spec.get(section)
        if used is not None and isinstance(written, dict):
            unused += [f"{section}.{name}" for name in written if name not in used]
    return unused
