"""Give each discovered service the choices that the flags make for it, and refuse those that cannot work."""

from collections.abc import Mapping, Sequence

from trimtab._project import DOCS
from trimtab_common.errors import ConfigError
from trimtab_common.policy.files import PolicyFile
from trimtab_common.policy.load import load_files
from trimtab_common.signals import LATENCY, SIGNALS_BY_OBJECTIVE
from trimtab_controller.commands.init import templates
from trimtab_controller.commands.init.choice_flags import ANY_SERVICE, ChoiceFlags, Choices, merge_slo
from trimtab_controller.commands.init.discovery import DiscoveredService

_PREFIX_HINT = "To restrict a value to one service, write its name first, as in --slo=chat:ttft=1s --replicas=chat:2-6"


def assign_choices(
    fleet: Sequence[DiscoveredService], flags: ChoiceFlags, *, cluster_known: bool
) -> list[DiscoveredService]:
    """Return the services with their choices.

    Raises:
        ConfigError: a name is unknown or ambiguous, or a service's policy cannot have its choices.
    """
    keys = [service.policy_key for service in fleet]
    enforced = {_resolve(name, keys, "--enforce") for name in flags.enforce}
    slos = _by_key(flags.slo, keys, "--slo")
    bounds = _by_key(flags.replicas, keys, "--replicas")
    chosen = []
    for service in fleet:
        key = service.policy_key
        default_key = ANY_SERVICE if key in enforced or not enforced else key
        choices = Choices(
            is_enforced=key in enforced,
            slo=merge_slo(slos.get(default_key, {}), slos.get(key, {})),
            replicas=bounds.get(key) or bounds.get(default_key),
        )
        chosen.append(service._replace(choices=choices))
    for service in chosen:
        _check_prefill_pair(service, enforced)
        if problem := _find_problem(service, cluster_known=cluster_known):
            hint = f". {_PREFIX_HINT}" if len(enforced or keys) > 1 else ""
            raise ConfigError(f"{service.policy_key}: {problem}{hint}")
    return chosen


def _by_key[T](values: Mapping[str, T], keys: Sequence[str], flag: str) -> dict[str, T]:
    """Replace the names as typed by policy keys."""
    resolved: dict[str, T] = {}
    for name, value in values.items():
        key = name if name == ANY_SERVICE else _resolve(name, keys, flag)
        if key in resolved:
            raise ConfigError(f"{flag} names {key} in two ways; use one")
        resolved[key] = value
    return resolved


def _resolve(name: str, keys: Sequence[str], flag: str) -> str:
    """Return the key of the one service that is called `name` or `namespace/name`."""
    spelling = name.lower().replace("_", "-")
    matches = [key for key in keys if spelling in (key, key.partition("/")[2])]
    if not matches:
        raise ConfigError(f"{flag}: no service is named {name}; found {', '.join(keys)}")
    if len(matches) > 1:
        raise ConfigError(f"{flag}: several services are named {name}; write {' or '.join(matches)}")
    return matches[0]


def _check_prefill_pair(service: DiscoveredService, enforced: set[str]) -> None:
    """Refuse half of a pair: a prefill policy alone gets whole requests, and a decode policy alone cannot use it."""
    pair = [service.policy_key, f"{service.namespace}/{service.prefill}"]
    if service.prefill and len(enforced.intersection(pair)) == 1:
        raise ConfigError(f"{pair[1]} prefills for {pair[0]}, so enforce both: --enforce={','.join(pair)}")


def _find_problem(service: DiscoveredService, *, cluster_known: bool) -> str:
    """Return why a service's policy cannot have its SLO or its bounds; empty if it can."""
    slo = service.choices.slo
    bounds = service.choices.replicas
    if not slo and bounds is None:
        return ""
    preset = service.target.preset
    if LATENCY in slo and service.has_metrics and preset.queries.keys().isdisjoint(SIGNALS_BY_OBJECTIVE[LATENCY]):
        return f"--slo: the preset {preset.name} measures no latency"
    if unmeasured := sorted(slo.keys() & {"ttft", "itl"} - preset.queries.keys()):
        target = "how long a task may wait" if service.backlog else "the time of a whole request"
        return f"--slo: its {unmeasured[0]} is not measured; set {target}, as in latency=10s"
    if bounds is not None:
        if reason := templates.explain_no_scaling(service, cluster_known=cluster_known):
            return f"--replicas does not apply: {reason}"
        if bounds.low == 0 and (service.scaler is None or service.scaler.low):
            return f"--replicas: start at 1, and then see {DOCS}/scaling.md#scale-to-zero"
    text = templates.render_policy(service, cluster_known=cluster_known)
    return "; ".join(fault.message for fault in load_files([PolicyFile("", text.encode())]).faults)
