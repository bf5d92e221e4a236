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
from trimtab_gateway.standalone.supervisor import ServiceSettings

USED_FIELDS = {
    "instances": None,
    "signals": None,
    "admission": None,
    "slo": ("ttft", "itl", "latency"),
    "routing": ("prefixAware", "models", "dataParallelSize", "offloadedCacheTokens"),
    "concurrency": ("perInstance", "min", "max", "queue"),
}
"""The sections of a policy that `serve` uses, or that every policy needs, with their fields; None stands for all."""

log = logging.getLogger("gateway")


def service_settings(arguments: argparse.Namespace) -> ServiceSettings:
    """Return the settings for LLM servers and for others. Raise `ConfigError` for an invalid SLO or policy."""
    if arguments.no_admission and arguments.slo:
        raise ConfigError("--slo has no effect with --no-admission; leave out one of them")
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
    other = settings.other
    if other.llm:  # the policy says so, whatever the servers do
        other = llm
    elif other.admission is not None:
        other = replace(other, admission=replace(other.admission, **targets))
    if arguments.no_admission:
        return replace(settings, llm=replace(llm, admission=None), other=replace(other, admission=None))
    return replace(settings, llm=llm, other=other)


def reread_settings(arguments: argparse.Namespace, namespace: str) -> ServiceSettings | None:
    """Return the settings for the current `--policy`, or None if there is none or it is invalid."""
    if not arguments.policy:
        return None
    try:
        settings = service_settings(arguments)
    except ConfigError as error:
        log.warning("the last valid policy stays in use: %s", error)
        return None
    if settings.namespace != namespace:
        log.warning("%s: the policy's new name applies after a restart", arguments.policy)
    log.info("reloaded --policy %s; admission: %s", arguments.policy, describe_admission(settings))
    return replace(settings, namespace=namespace)


def describe_admission(settings: ServiceSettings) -> str:
    """Say when LLM requests are refused."""
    if settings.llm.admission is None:
        return "off"
    if not settings.has_stated_slo:
        return "requests may wait for a free server; to shed load, state an SLO such as --slo ttft=2s,itl=100ms"
    slo = describe_slo(settings.llm.admission)
    return f"under overload, LLM requests that would miss {slo} get status 429 (--slo, --no-admission)"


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
    if loaded.faults:
        raise PolicyError(loaded.faults)
    if len(loaded.policies) != 1:
        raise ConfigError(f"--policy {path}: expected one policy, found {len(loaded.policies)}")
    (item,) = loaded.policies
    if unused := _unused_fields(item.source.get("spec")):
        log.warning("%s: these fields need the controller, and have no effect here: %s", path, ", ".join(unused))
    spec = item.policy.spec
    stated = gateway_settings(spec.model_copy(update={"admission": spec.admission or AdmissionSection()}))
    is_prefix_aware = spec.routing is None or spec.routing.prefixAware is not False
    # Only an LLM has a window, so other servers are admitted by the concurrency limit or not at all.
    other = stated if spec.concurrency else replace(stated, admission=None)
    llm = replace(stated, prefix_aware=is_prefix_aware)
    has_stated_slo = spec.slo.sets_latency_target or bool(spec.admission or spec.concurrency)
    settings = ServiceSettings(item.policy.metadata.name, llm, other, has_stated_slo=has_stated_slo)
    return replace(settings, limit_for=partial(base_limit, spec.concurrency)) if spec.concurrency else settings


def _unused_fields(spec: dict[str, object]) -> list[str]:
    """Return the dotted names of the fields of a policy's `spec` that have no effect."""
    unused = [name for name in spec if name not in USED_FIELDS and (name, spec[name]) != ("mode", "enforce")]
    for section, used in USED_FIELDS.items():
        written = spec.get(section)
        if used is not None and isinstance(written, dict):
            unused += [f"{section}.{name}" for name in written if name not in used]
    return unused
