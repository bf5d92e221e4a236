"""Reads the file or folder of `--policy`, and follows its changes."""

import argparse
import logging
from collections.abc import Collection, Sequence
from dataclasses import replace
from pathlib import Path
from typing import cast

from trimtab_common.errors import ConfigError, PolicyError
from trimtab_common.policy.files import PolicyFile, read_path
from trimtab_common.policy.gateway_settings import published_routing_fields
from trimtab_common.policy.load import LoadedPolicy, load_files
from trimtab_common.policy.schema import Routing
from trimtab_common.policy.standalone import StandaloneSpec
from trimtab_gateway.commands.serve.banner import describe_mode
from trimtab_gateway.commands.serve.from_flags import TARGETS, describe_service
from trimtab_gateway.request.service_names import service_name_of
from trimtab_gateway.standalone.fleet import Fleet, SettingsByKind
from trimtab_gateway.standalone.names import Entry, name_services
from trimtab_gateway.standalone.url_file import UrlFile
from trimtab_gateway.standalone.urls import MAX_SERVERS, parse_server_url, split_urls, without_credentials

USED_FIELDS = {
    "urls": None,
    "instances": None,
    "signals": None,
    "admission": None,
    "slo": TARGETS,
    "routing": tuple(name for name in published_routing_fields(Routing) if not name.startswith("prefill")),
    "concurrency": ("perInstance", "min", "max", "queue"),
    "jobs": None,
}
"""The sections that `serve` uses, or that the controller requires, with their fields; None stands for all."""

log = logging.getLogger("gateway")


class FleetReader:
    """Describes the fleet by the flags and the current policies. Raises `ConfigError` if the first ones are invalid.

    Args:
        entries: the servers on the command line.
        own_url: the gateway's URL, which is no server's.

    Attributes:
        current: the last valid description.
    """

    def __init__(
        self,
        flags: argparse.Namespace,
        entries: Sequence[Entry] = (),
        url_file: UrlFile | None = None,
        own_url: str = "",
    ) -> None:
        self._flags = flags
        self._entries = entries
        self._url_file = url_file
        self._own_url = own_url
        self._last_read = self._last_loaded = self._read()
        self.current = self._describe(self._last_read)

    def refresh(self) -> Fleet:
        """Read the policies again. A change applies once two reads agree, so that a half-written file does not."""
        files = self._read()
        is_settled = files == self._last_read
        self._last_read = files
        return self._load(files) if is_settled and files != self._last_loaded else self.current

    def reload(self) -> Fleet:
        """Apply the policies as they are now, because the user has said that they are complete."""
        return self._load(self._read()) if self._flags.policy else self.current

    def _read(self) -> tuple[PolicyFile, ...]:
        return read_path(Path(self._flags.policy)) if self._flags.policy else ()

    def _load(self, files: tuple[PolicyFile, ...]) -> Fleet:
        """Make these files the current ones if they are valid, and log the outcome."""
        self._last_loaded = files
        path = self._flags.policy
        try:
            fleet = self._describe(files)
        except ConfigError as error:
            log.warning("the last valid policy stays in use: %s", error)
            return self.current
        if fleet.namespace != self.current.namespace:
            log.warning("%s: the policy's new name applies after a restart", path)
        for name, settings in (fleet.by_service or {"": fleet.common}).items():
            label, text = describe_mode(settings, self._flags.balancer)
            log.info("reloaded --policy %s; %s%s: %s", path, label, name and f" of {name}", text)
        self.current = replace(fleet, namespace=self.current.namespace)
        return self.current

    def _describe(self, files: Sequence[PolicyFile]) -> Fleet:
        """Match the policies with the servers. A lone policy that no service is named after applies to all."""
        flags = self._flags
        policies = _load_policies(files, flags.policy) if flags.policy else {}
        entries = (*(entry for item in policies.values() for entry in _entries_of(item, self._own_url)), *self._entries)
        in_url_file = self._url_file.current.entries if self._url_file else ()
        names = {service_name_of(entry.name) for entry in (*entries, *in_url_file) if entry.name}
        if len(policies) == 1 and names.isdisjoint(policies):
            _, item = policies.popitem()
            fleet = Fleet(describe_service(_spec_of(item), flags, is_own=False), item.policy.metadata.name)
        else:
            fleet = Fleet(describe_service(StandaloneSpec.model_construct(), flags, is_own=False))
        for name in sorted(policies.keys() - names):
            problem = f"the policy {name} has no servers; give it `urls`, or list them as {name}=URL"
            if self._url_file is None:
                raise ConfigError(problem)
            log.warning("%s", problem)
        _check_entries(entries, policies)
        by_service = {name: self._describe_own(name, item) for name, item in policies.items()}
        return replace(fleet, entries=entries, by_service=by_service)

    def _describe_own(self, name: str, item: LoadedPolicy) -> SettingsByKind:
        """Return the settings of a service that has a policy of its own."""
        try:
            return describe_service(_spec_of(item), self._flags, is_own=True)
        except ConfigError as error:
            raise ConfigError(f"{name}: {error}") from error


def _load_policies(files: Sequence[PolicyFile], path: str) -> dict[str, LoadedPolicy]:
    """Return each policy by the name of its service, and warn about what has no effect."""
    loaded = load_files(files, is_standalone=lambda _: True)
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
        policies[name] = item
    return policies


def _spec_of(item: LoadedPolicy) -> StandaloneSpec:
    return cast("StandaloneSpec", item.policy.spec)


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


def _entries_of(item: LoadedPolicy, own_url: str) -> tuple[Entry, ...]:
    """Return a policy's servers. Raise `PolicyError` for an invalid URL."""
    entries = []
    for index, text in enumerate(_spec_of(item).urls):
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
