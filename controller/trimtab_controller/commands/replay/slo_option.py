"""The SLO of a backtest: parsing `--slo`, and putting a given or derived SLO into a policy."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace

from pydantic import ValidationError

from trimtab_controller.errors import ConfigError
from trimtab_controller.policy.base import Slo
from trimtab_controller.policy.error_messages import describe_error
from trimtab_controller.policy.load import LoadedPolicy
from trimtab_controller.policy.quantity import duration_text
from trimtab_controller.policy.schema import LoadPolicy

LATENCY_OBJECTIVES = frozenset({"latency", "ttft", "itl"})
USAGE = "expected objectives such as ttft=2s,itl=50ms or latency=500ms, and optionally quantile=p99 or errors=1%"
MAX_LENGTH = 200
_OBJECTIVE_NAME = re.compile(r"([a-z][a-z_-]*)\s*(?:<=|[=:<])", re.IGNORECASE)
_SEPARATORS = " \t\n,;{}"


def parse_slo(arguments: Sequence[str]) -> dict[str, str]:
    """Parse the values of `--slo`, such as `ttft=2s,itl=50ms`, into the fields of a policy's `slo` section.

    Raises:
        ConfigError: an objective is unknown, repeated or invalid.
    """
    objectives = dict[str, str]()
    for argument in arguments:
        if len(argument) > MAX_LENGTH:
            raise ConfigError(f"--slo is longer than {MAX_LENGTH} characters; {USAGE}")
        prefix, *parts = _OBJECTIVE_NAME.split(argument)
        if prefix.strip(_SEPARATORS) or not parts:
            raise ConfigError(f"--slo {argument!r}: {USAGE}")
        for name, value in zip(map(str.lower, parts[::2]), parts[1::2], strict=True):
            if name not in Slo.model_fields:
                raise ConfigError(f"--slo: unknown objective {name!r}; {USAGE}")
            if name in objectives:
                raise ConfigError(f"--slo: {name} is given twice")
            objectives[name] = value.strip(_SEPARATORS)
    try:
        Slo.model_validate(objectives)
    except ValidationError as error:
        detail = error.errors(include_url=False)[0]
        raise ConfigError(f"--slo {detail['loc'][0]}: {describe_error(detail)}") from None
    return objectives


def with_objectives(item: LoadedPolicy, objectives: Mapping[str, str]) -> LoadedPolicy:
    """Return a policy and its source with other SLO fields. Any latency target replaces all of the policy's own."""
    stated = item.source.get("spec", "slo") or {}
    if objectives.keys() & LATENCY_OBJECTIVES:
        stated = {name: value for name, value in stated.items() if name not in LATENCY_OBJECTIVES}
    slo = {**stated, **objectives}
    document = item.source.document
    value = {**document.value, "spec": {**document.value["spec"], "slo": slo}}
    source = replace(item.source, document=replace(document, value=value))
    return LoadedPolicy(_with_slo(item.policy, Slo.model_validate(slo)), source)


def with_latency_targets(policy: LoadPolicy, targets: Mapping[str, float]) -> LoadPolicy:
    """Return a policy whose only latency targets are the given ones, in seconds."""
    other_fields = policy.spec.slo.model_dump(exclude_unset=True, exclude=set(LATENCY_OBJECTIVES))
    fields = {name: duration_text(seconds) for name, seconds in targets.items()}
    return _with_slo(policy, Slo.model_validate(other_fields | fields))


def _with_slo(policy: LoadPolicy, slo: Slo) -> LoadPolicy:
    """Return a policy with another SLO."""
    return policy.model_copy(update={"spec": policy.spec.model_copy(update={"slo": slo})})
