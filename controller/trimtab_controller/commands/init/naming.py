"""Derive valid, unique policy names and file names from label values, which may hold anything."""

import hashlib
import json
import re
from collections.abc import Sequence

from trimtab_common.policy.base import DNS_NAME
from trimtab_common.policy.schema import DNS_LABEL
from trimtab_controller.commands.init.discovery import DiscoveredService

MAX_NAMESPACE_LENGTH = 63
MAX_FILE_NAME_LENGTH = 253
"""The limit for a ConfigMap key, which is just below that of common file systems."""
_DIGEST_LENGTH = 6


def file_name(service: DiscoveredService) -> str:
    """Return the name of the policy file of a service that has passed through `assign_names`."""
    return f"{service.namespace}.{service.name}.yaml"


def has_real_namespace(service: DiscoveredService) -> bool:
    """Return whether the service's namespace is the one in its labels, and so may exist in Kubernetes."""
    return service.namespace == service.target.place[0]


def assign_names(fleet: Sequence[DiscoveredService]) -> tuple[list[DiscoveredService], list[str]]:
    """Give every service a valid and unique name, and return a notice for each one that was renamed.

    Valid names are kept. Suffixes are derived from the labels, so a service gets the same file on every run.
    """
    named: dict[str, DiscoveredService] = {}
    notices = []
    for service in sorted(fleet, key=lambda service: (not _is_valid(service), _identity(service))):
        renamed = service if _is_valid(service) else _sanitize(service)
        attempt = 0
        while file_name(renamed) in named:
            renamed = _with_suffix(
                renamed._replace(name=_slug(service.name)), _digest(f"{_identity(service)}{attempt}")
            )
            attempt += 1
        named[file_name(renamed)] = renamed
        if renamed is not service:
            reason = "its name is already taken" if _is_valid(service) else "its labels do not form a valid name"
            selector = json.dumps(service.target.selector, ensure_ascii=False)
            notices.append(f"the policy for {selector} is named {renamed.namespace}/{renamed.name}: {reason}")
    return sorted(named.values(), key=lambda service: (service.namespace, service.name)), notices


def _is_valid(service: DiscoveredService) -> bool:
    """Return whether a service's namespace and name are valid in a policy and short enough for a file name."""
    is_well_formed = re.fullmatch(DNS_LABEL, service.namespace) and re.fullmatch(DNS_NAME, service.name)
    return bool(is_well_formed) and len(file_name(service)) <= MAX_FILE_NAME_LENGTH


def _sanitize(service: DiscoveredService) -> DiscoveredService:
    """Rewrite an invalid namespace or name as a valid slug with a stable hash suffix."""
    namespace = service.namespace
    if not re.fullmatch(DNS_LABEL, namespace):
        # The suffix keeps `Models` apart from a real namespace `models`, whose pods and HPAs are not this service's.
        namespace = _join(_slug(namespace) or "namespace", _digest(namespace), MAX_NAMESPACE_LENGTH)
    renamed = service._replace(namespace=namespace)
    if _is_valid(renamed):
        return renamed
    return _with_suffix(renamed._replace(name=_slug(service.name)), _digest(_identity(service)))


def _with_suffix(service: DiscoveredService, suffix: str) -> DiscoveredService:
    """Append a suffix to a service's name, truncating the name so that its file name stays within the limit."""
    room = MAX_FILE_NAME_LENGTH - len(file_name(service._replace(name="")))
    return service._replace(name=_join(service.name or "service", suffix, room))


def _join(stem: str, suffix: str, max_length: int) -> str:
    """Join a stem and a suffix with `-`, truncating the stem to fit `max_length`."""
    return f"{stem[: max_length - len(suffix) - 1].rstrip('-')}-{suffix}"


def _slug(text: str) -> str:
    """Lower-case the text, and replace each run of other characters than letters and digits with `-`."""
    return re.sub(r"[^a-z0-9]+", "-", text.lower()).strip("-")


def _identity(service: DiscoveredService) -> str:
    """Serialize a service's selector and workload as a string that is stable across runs."""
    return json.dumps([sorted(service.target.selector.items()), service.workload])


def _digest(text: str) -> str:
    """Return a short hexadecimal hash of the text."""
    return hashlib.sha256(text.encode(errors="replace")).hexdigest()[:_DIGEST_LENGTH]
