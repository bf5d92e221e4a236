"""Reads the file or folder of `--policy`. It is imported only for that option, because the schema loads slowly."""

from __future__ import annotations

import logging
from dataclasses import replace
from functools import partial
from pathlib import Path

from trimtab_common.errors import ConfigError, PolicyError
from trimtab_common.policy.concurrency_limit import base_limit
from trimtab_common.policy.gateway_settings import gateway_settings
from trimtab_common.policy.load import LoadedPolicy, load_paths
from trimtab_common.policy.schema import Admission
from trimtab_common.policy.standalone import StandaloneSpec
from trimtab_gateway.standalone.names import Entry, service_name_of
from trimtab_gateway.standalone.supervisor import ServiceSettings
from trimtab_gateway.standalone.urls import parse_server_url, split_urls, without_credentials

USED_FIELDS = {
    "urls": None,
    "instances": None,
    "signals": None,
    "admission": None,
    "slo": ("ttft", "itl", "latency"),
    "routing": ("prefixAware", "models", "dataParallelSize", "offloadedCacheTokens", "balancer", "timeout"),
    "concurrency": ("perInstance", "min", "max", "queue"),
    "jobs": None,
}
"""The sections that `serve` uses, or that the controller requires, with their fields; None stands for all."""

log = logging.getLogger("gateway")


def read_policies(path: Path, own_url: str) -> dict[str, ServiceSettings]:
    """Return each policy's settings by the name of its service, and warn about what has no effect."""
    loaded = load_paths([path], is_standalone=lambda _: True)
    # Only the controller needs the GPU pool, which may be stated in another file.
    faults = tuple(fault for fault in loaded.faults if not (loaded.policies and fault.field == "spec.scaling.gpuPool"))
    if faults:
        raise PolicyError(faults)
    if not loaded.policies:
        raise ConfigError(f"--policy {path}: expected a policy, found none")
    for warning in loaded.warnings:
        log.warning("%s", warning)
    policies = {}
    for item in loaded.policies:
        name = service_name_of(item.policy.metadata.name)
        if name in policies:
            raise PolicyError((item.source.fault(("metadata", "name"), f"another policy is also for {name}"),))
        if unused := ", ".join(_unused_fields(item.source.get("spec"))):
            log.warning("%s: these fields need the controller, and have no effect here: %s", item.file, unused)
        policies[name] = replace(_settings_of(item), entries=_entries_of(item, own_url))
    return policies


def _settings_of(item: LoadedPolicy) -> ServiceSettings:
    """Return what a policy says about routing and admission."""
    spec = item.policy.spec
    stated = gateway_settings(spec.model_copy(update={"admission": spec.admission or Admission()}))
    is_prefix_aware = spec.routing is None or spec.routing.prefixAware is not False
    llm = replace(stated, prefix_aware=is_prefix_aware)
    has_stated_slo = spec.slo.sets_latency_target or bool(spec.admission or spec.concurrency)
    settings = ServiceSettings(item.policy.metadata.name, llm, stated, has_stated_slo=has_stated_slo)
    return replace(settings, limit_for=partial(base_limit, spec.concurrency)) if spec.concurrency else settings


def _entries_of(item: LoadedPolicy, own_url: str) -> tuple[Entry, ...]:
    """Return a policy's servers. Raise `PolicyError` for an invalid URL."""
    spec = item.policy.spec
    texts = spec.urls if isinstance(spec, StandaloneSpec) else []
    entries = []
    for index, text in enumerate(texts):
        for url in split_urls(text):
            try:
                entries.append(Entry(item.policy.metadata.name, parse_server_url(url, own_url)))
            except ValueError as error:
                fault = item.source.fault(("spec", "urls", index), f"{without_credentials(url)!r}: {error}")
                raise PolicyError((fault,)) from error
    return tuple(entries)


def _unused_fields(spec: dict[str, object]) -> list[str]:
    """Return the dotted names of the fields of a policy's `spec` that have no effect."""
    unused = [name for name in spec if name not in USED_FIELDS and (name, spec[name]) != ("mode", "enforce")]
    for section, used in USED_FIELDS.items():
        written = spec.get(section)
        if used is not None and isinstance(written, dict):
            unused += [f"{section}.{name}" for name in written if name not in used]
    return unused
