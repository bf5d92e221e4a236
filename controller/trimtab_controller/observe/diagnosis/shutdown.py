"""Read how the pods of model servers shut down, and describe the settings that will cut requests."""

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import ceil
from typing import Any

from trimtab._project import DOCS
from trimtab_common.deadline import Deadline
from trimtab_common.errors import DependencyError
from trimtab_common.kubernetes.client import KubeApi
from trimtab_common.kubernetes.containers import parse_containers, parse_grace_seconds, serving_container
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.signals import Signal
from trimtab_controller.model.snapshot import ServiceSnapshot, known
from trimtab_controller.observe.kubernetes.raw_pods import read_raw_pods
from trimtab_controller.observe.kubernetes.roster import Roster

MANUAL = f"{DOCS}/operate.md#graceful-shutdown-of-model-servers"
MIN_PRE_STOP_SECONDS = 5
"""Load balancers drop a terminating pod within about 2 s. The rest is a margin for a busy control plane."""
LONG_STREAM_SECONDS = 60
"""The assumed length of a long response, unless the policy sets `slo.latency`."""
_SHUTDOWN_TIMEOUT = re.compile(r"--shutdown[-_]timeout[= ]\s*[\"']?([^\s\"']+)")

type Raw = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Shutdown:
    """A pod's shutdown settings in seconds. None stands for one that is set in a way that cannot be read.

    Args:
        pre_stop: how long its preStop hook delays SIGTERM; 0 without a hook.
        timeout: vLLM's `--shutdown-timeout`; 0 without that flag.
    """

    pre_stop: int | None
    timeout: int | None
    grace: int


def read_shutdown_warnings(
    kube: KubeApi,
    policies: Sequence[LoadPolicy],
    rosters: Mapping[str, Roster],
    services: Mapping[str, ServiceSnapshot],
    deadline: Deadline,
) -> list[str]:
    """Return one warning for each fault in how the policies' workloads shut down, judged by their newest pods."""
    warnings: list[str] = []
    workloads_by_fault = defaultdict[str, list[tuple[str, str]]](list)
    pods: dict[str, Mapping[str, Raw]] = {}
    for policy in policies:
        roster = rosters.get(policy.key)
        if roster is None or not roster.pods:
            continue
        namespace = policy.metadata.namespace
        if namespace not in pods:
            try:
                pods[namespace] = read_raw_pods(kube, namespace, rosters, deadline)
            except DependencyError as error:
                pods[namespace] = {}
                warnings.append(f"the shutdown settings of the pods in {namespace} were not checked: {error}")
        longest_seconds = longest_request_seconds(policy, services[policy.key])
        newest = {pod.workload: pod.name for pod in sorted(roster.pods, key=lambda pod: pod.created_at or 0.0)}
        for workload, name in sorted(newest.items()):
            if spec := pods[namespace].get(name, {}).get("spec"):
                for fault in describe_faults(policy, parse_shutdown(spec, policy), longest_seconds):
                    workloads_by_fault[fault].append((policy.key, workload))
    return warnings + [_format_warning(fault, workloads) for fault, workloads in workloads_by_fault.items()]


def _format_warning(fault: str, workloads: Sequence[tuple[str, str]]) -> str:
    """Format a fault once for all the workloads that have it, which are given with their policies' keys."""
    keys = dict.fromkeys(key for key, _ in workloads)
    names = ", ".join(name for _, name in workloads)
    subject = names if len(workloads) == 1 else f"each of {names}"
    return f"{', '.join(keys)}: warning: {subject} {fault} ({MANUAL})"


def parse_shutdown(pod_spec: Raw, policy: LoadPolicy) -> Shutdown:
    """Extract the shutdown settings of the container that serves the policy's requests."""
    container = serving_container(
        parse_containers(pod_spec), policy.spec.signals.preset, policy.spec.instances.endpoint
    )
    return Shutdown(
        pre_stop=container.pre_stop_seconds,
        timeout=_shutdown_timeout_seconds(container.command_line),
        grace=parse_grace_seconds(pod_spec),
    )


def longest_request_seconds(policy: LoadPolicy, service: ServiceSnapshot) -> int:
    """Return the longest recent request at the gateways, else the servers' latency, else `slo.latency`, else 0."""
    traffic = known(service.traffic)
    if traffic is not None and traffic.longest_seconds:
        return ceil(traffic.longest_seconds)
    signals = (Signal.LATENCY, Signal.LATENCY_QUANTILE)
    latencies = (instance.fresh_value(signal) for instance in service.instances for signal in signals)
    slo = policy.spec.slo
    return ceil(max(filter(None, latencies), default=slo.latency if slo.sets("latency") else 0))


def describe_faults(policy: LoadPolicy, shutdown: Shutdown, longest_seconds: int = 0) -> Iterator[str]:
    """Yield what will fail when such a pod stops, each with its remedy."""
    if policy.spec.is_llm:
        yield from _describe_cut_streams(policy, shutdown, longest_seconds)
    elif shutdown.grace < longest_seconds:
        yield (
            f"is killed after {shutdown.grace} s, but its requests take up to {longest_seconds} s; "
            f"set terminationGracePeriodSeconds to at least {longest_seconds + MIN_PRE_STOP_SECONDS}"
        )


def _describe_cut_streams(policy: LoadPolicy, shutdown: Shutdown, longest_seconds: int) -> Iterator[str]:
    """Yield the faults of an LLM server's pod."""
    slo = policy.spec.slo
    stream_seconds = round(slo.latency) if slo.sets("latency") else LONG_STREAM_SECONDS
    stream_seconds = max(stream_seconds, longest_seconds)
    pre_stop = shutdown.pre_stop
    timeout = shutdown.timeout or 0
    if pre_stop is not None and pre_stop < MIN_PRE_STOP_SECONDS:
        hook = f"a preStop sleep of only {pre_stop} s" if pre_stop else "no preStop hook"
        yield (
            f"has {hook}, so requests still arrive after the server begins to stop; "
            f"set lifecycle.preStop.sleep.seconds to at least {MIN_PRE_STOP_SECONDS}"
        )
        pre_stop = MIN_PRE_STOP_SECONDS
    may_drain_in_hook = pre_stop is None or pre_stop >= stream_seconds
    if policy.spec.signals.preset == "vllm" and shutdown.timeout == 0 and not may_drain_in_hook:
        yield f"runs vLLM with no shutdown timeout, so SIGTERM cuts streams; add --shutdown-timeout={stream_seconds}"
        timeout = stream_seconds
    needed = max((pre_stop or 0) + timeout, longest_seconds)
    if shutdown.grace < needed:
        yield (
            f"is killed after {shutdown.grace} s, but preStop and the open streams need up to {needed} s; "
            f"set terminationGracePeriodSeconds to at least {needed}"
        )


def _shutdown_timeout_seconds(command_line: str) -> int | None:
    """Return vLLM's shutdown timeout; None if a variable or a configuration file may set it."""
    values = _SHUTDOWN_TIMEOUT.findall(command_line)
    if values:
        return int(values[-1]) if values[-1].isdecimal() else None
    return None if re.search(r"--config[= ]", command_line) else 0
