"""The `trimtab init` command that writes the replica bounds and the SLOs which the backtests have assumed."""

import shlex
from collections import Counter
from collections.abc import Collection, Sequence

from trimtab_controller.commands.replay.summary import Assumptions, Basis, ServiceSummary

CONTINUATION = " \\\n  "


def format_init_command(services: Sequence[ServiceSummary], known: Collection[str], namespaces: Sequence[str]) -> str:
    """Return a shell command that enforces the services whose figures can be trusted; empty if there is none.

    Args:
        known: the keys of all services, among which a name must be unambiguous.
        namespaces: the namespaces to which the backtests were restricted.
    """
    name_counts = Counter(map(_name_of, known))
    assumed = dict[str, Assumptions]()
    for service in services:
        if service.assumptions is not None and service.basis is not Basis.DOUBTFUL:
            name = _name_of(service.policy)
            assumed[name if name_counts[name] == 1 else service.policy] = service.assumptions
    if not assumed:
        return ""
    scope = [f"--namespace={namespace}" for namespace in namespaces]
    start = ["trimtab", "init", *scope, f"--enforce={','.join(assumed)}"]
    end = ["--image=IMAGE"]
    if len(assumed) == 1:
        return shlex.join([*start, *_flags("", *assumed.values()), *end])
    lines = [start, *(_flags(f"{name}:", assumptions) for name, assumptions in assumed.items()), end]
    return CONTINUATION.join(map(shlex.join, lines))


def _flags(prefix: str, assumptions: Assumptions) -> list[str]:
    """Return the flags that give one service its SLO and bounds."""
    objectives = ",".join(f"{name}={value}" for name, value in assumptions.objectives.items())
    return [f"--slo={prefix}{objectives}", f"--replicas={prefix}{assumptions.min_replicas}-{assumptions.max_replicas}"]


def _name_of(key: str) -> str:
    """Return the name in a `namespace/name`."""
    return key.partition("/")[2]
