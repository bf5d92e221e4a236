"""Parse `--enforce`, `--slo` and `--replicas`, whose values may be restricted to one service, as in `chat:2-6`."""

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import NamedTuple

from trimtab._duration import quote_truncated
from trimtab_common.errors import ConfigError
from trimtab_common.policy.slo_option import parse_slo

ANY_SERVICE = ""
"""The key of a value that has no service's name before it."""
LATENCY_TARGETS = frozenset({"latency", "ttft", "itl"})
_NAME = r"(?:^|[,;\s])([\w./-]*[a-z][\w./-]*)\s*:\s*"
_SLO_PREFIX = re.compile(rf"{_NAME}(?=\{{?\s*[a-z_-]+\s*[=:<])", re.IGNORECASE)
"""A name before an objective, so that `ttft:1s` is not taken for a service."""
_REPLICAS_PREFIX = re.compile(_NAME, re.IGNORECASE)
_RANGE = re.compile(r"([0-9]{1,6})\s*(?:[-\N{EN DASH}:,~]|\.{2,3}|to)\s*([0-9]{1,6})", re.IGNORECASE)


class ReplicaBounds(NamedTuple):
    """The lowest and the highest number of replicas."""

    low: int
    high: int


class Choices(NamedTuple):
    """What the user has chosen for one service. Anything else keeps its suggested value.

    Args:
        slo: fields of the policy's `slo`, as typed.
    """

    is_enforced: bool = False
    slo: Mapping[str, str] = MappingProxyType({})
    replicas: ReplicaBounds | None = None


class ChoiceFlags(NamedTuple):
    """The parsed flags, by the services' names as typed."""

    enforce: tuple[str, ...] = ()
    slo: Mapping[str, Mapping[str, str]] = MappingProxyType({})
    replicas: Mapping[str, ReplicaBounds] = MappingProxyType({})


NO_FLAGS = ChoiceFlags()


def parse_choice_flags(enforce: Sequence[str], slo: Sequence[str], replicas: Sequence[str]) -> ChoiceFlags:
    """Parse the values of the three flags; raise `ConfigError` if one is invalid."""
    names = tuple(name for value in enforce for name in re.findall(r"[^,;\s]+", value))
    if enforce and not names:
        raise ConfigError("--enforce needs the name of a service, as in --enforce=chat")
    return ChoiceFlags(
        enforce=names,
        slo={name: parse_slo(values) for name, values in _group_by_service(slo, _SLO_PREFIX).items()},
        replicas={name: _parse_bounds(texts) for name, texts in _group_by_service(replicas, _REPLICAS_PREFIX).items()},
    )


def merge_slo(base: Mapping[str, str], override: Mapping[str, str]) -> dict[str, str]:
    """Return an SLO with other fields. As in `replay`, any latency target replaces all of the earlier ones."""
    replaced = LATENCY_TARGETS if override.keys() & LATENCY_TARGETS else frozenset()
    return {name: value for name, value in base.items() if name not in replaced} | dict(override)


def _group_by_service(values: Sequence[str], prefix: re.Pattern[str]) -> dict[str, list[str]]:
    """Split a flag's values at each service's name, and return the parts by name."""
    groups = defaultdict[str, list[str]](list)
    for value in values:
        unnamed, *parts = prefix.split(value)
        if unnamed.strip() or not parts:
            groups[ANY_SERVICE].append(unnamed)
        for name, part in zip(parts[::2], parts[1::2], strict=True):
            groups[name].append(part)
    return groups


def _parse_bounds(texts: Sequence[str]) -> ReplicaBounds:
    """Parse one service's value of `--replicas`."""
    text, *others = (each.strip(" ,;") for each in texts)
    if others:
        raise ConfigError("--replicas is given twice; name the service of each, as in --replicas=chat:2-6")
    match = _RANGE.fullmatch(text)
    if match is None:
        raise ConfigError(f"--replicas {quote_truncated(text)}: expected a minimum and a maximum, such as 2-6 or 4-4")
    bounds = ReplicaBounds(int(match[1]), int(match[2]))
    if bounds.low > bounds.high:
        raise ConfigError(f"--replicas {text}: the minimum is above the maximum")
    return bounds
