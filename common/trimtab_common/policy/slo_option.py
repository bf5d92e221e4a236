"""Parses the `--slo` option of `replay` and `serve`."""

import re
from collections.abc import Sequence

from pydantic import ValidationError

from trimtab_common.errors import ConfigError
from trimtab_common.policy.base import Slo
from trimtab_common.policy.error_messages import describe_error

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
