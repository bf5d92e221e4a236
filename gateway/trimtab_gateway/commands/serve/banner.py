"""Says in one line what happens to a service's requests, at the start and after a reload. This module is pure."""

from trimtab.contract import Balancing
from trimtab_gateway.admission.messages import describe_slo
from trimtab_gateway.admission.refusal import PATIENT_WAIT_SECONDS
from trimtab_gateway.standalone.fleet import ServerKind, SettingsByKind

_BY_ENVOY = "Envoy sends each request to a less busy server, and ejects failing ones; no admission or prefix routing"
_FLAGS = "(--slo, --no-admission)"


def describe_mode(settings: SettingsByKind, balancer: str, *, is_enforced: bool = True) -> tuple[str, str]:
    """Return the line's label and its text, given the value of `--balancer`.

    Args:
        is_enforced: whether every target can be enforced on all servers.
    """
    if (settings[ServerKind.PLAIN].balancer or balancer) == Balancing.ENVOY:
        return "balancer", _BY_ENVOY
    return "admission", describe_admission(settings, is_enforced=is_enforced)


def describe_admission(settings: SettingsByKind, *, is_enforced: bool = True) -> str:
    """Say when requests wait, and when they are refused."""
    llm = settings[ServerKind.LLM_ENGINE]
    if llm.admission is None:
        return "off"
    plain = settings[ServerKind.PLAIN].admission
    slots = plain and plain.slots
    waiting = f"requests wait for a free server, {slots} at a time on each (except LLM engines)" if slots else ""
    if not llm.has_stated_slo:
        example = "--slo latency=10s" if slots else "--slo ttft=2s,itl=100ms or --slo latency=10s"
        return f"{waiting or 'requests may wait for a free server'}; to shed load, state an SLO such as {example}"
    if not (slo := describe_slo(llm.admission)):
        waiting = waiting or "requests wait for a free server"
        if seconds := llm.admission.max_wait_seconds:
            return f"{waiting}, and get status 429 after {seconds:g} s {_FLAGS}"
        return f"{waiting}; only an LLM's generations get status 429, after {PATIENT_WAIT_SECONDS:g} s {_FLAGS}"
    shedding = f"under overload, requests that would miss {slo} get status 429 {_FLAGS}"
    if not is_enforced:
        shedding = f"{slo} cannot be enforced in full on these servers; see the warnings in the log"
    return f"{waiting}; {shedding}" if waiting else shedding
