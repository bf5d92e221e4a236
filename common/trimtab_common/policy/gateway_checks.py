"""Check that the gateway can do what a valid policy asks of it."""

from collections.abc import Iterator

from trimtab.contract import JOBS_QUEUE
from trimtab_common.policy.instance_labels import is_keyed_by_pod, template_labels
from trimtab_common.policy.schema import LoadPolicy, Spec
from trimtab_common.policy.standalone import StandaloneSpec
from trimtab_common.policy.yaml import Path
from trimtab_common.signals import Signal

PREFILL_FIELD = ("spec", "routing", "prefill")
_ADMISSION = ("spec", "admission")
_JOBS = ("spec", "jobs")
_BALANCER = ("spec", "routing", "balancer")
_ENDPOINT = ("spec", "instances", "endpoint")
_KEY = ("spec", "instances", "key")
_KEYED_BY_POD = "without `signals`, the instances are pods; remove it"


def gateway_errors(policy: LoadPolicy) -> Iterator[tuple[Path, str]]:
    """Yield the field and message of each reason why a setting for the gateway could not take effect."""
    spec = policy.spec
    if policy.prefill_key == policy.key:
        yield PREFILL_FIELD, "names this policy itself; give the prefill servers a policy of their own, and name that"
    if policy.prefill_key and not spec.is_llm:
        yield PREFILL_FIELD, "only LLM servers have a prefill; use an LLM preset, or set `routing.prefixAware: true`"
    if spec.admission is not None and spec.routing is None:
        yield _ADMISSION, "the gateway applies admission control, and it needs a ranking: add `routing: {}`"
    may_be_llm = spec.is_llm or (isinstance(spec, StandaloneSpec) and not spec.has_signals)
    if spec.admission is not None and spec.concurrency is None and not (may_be_llm or spec.slo.sets("latency")):
        fix = "set `slo.latency`, or add `concurrency: {perInstance: N}` with the requests that one server runs at once"
        yield _ADMISSION, f"a service that is not an LLM is admitted by its latency or its concurrency limit: {fix}"
    if spec.jobs is not None and spec.routing is None:
        yield _JOBS, "the gateway runs the jobs, and it needs a ranking: add `routing: {}`"
    if spec.jobs is not None and spec.concurrency is not None and spec.concurrency.queue == JOBS_QUEUE:
        yield ("spec", "concurrency", "queue"), f"{JOBS_QUEUE} is the queue of `jobs`; give the workers another name"
    for name in _fields_that_need_picker(spec):
        yield _BALANCER, f"`{name}` needs the picker; remove either it or `balancer: envoy`"
    if not isinstance(spec, StandaloneSpec):  # flags may complete the policy of `serve`
        yield from _combine_errors(spec)
        if not spec.has_signals:
            yield from _errors_without_signals(policy)


def _combine_errors(spec: Spec) -> Iterator[tuple[Path, str]]:
    """Yield what keeps the gateway from combining requests."""
    routing = spec.routing
    if routing is None or routing.balancer == "envoy":
        return
    if routing.combineLimit and not routing.combine:
        yield ("spec", "routing", "combineLimit"), "has no effect without `combine: true`"
    if routing.combine and not spec.stated_slots:
        fix = "set `concurrency.perInstance`, without `queue`, `output`, `adaptive` or a higher `min`"
        yield ("spec", "routing", "combine"), f"only requests that wait for a slot are combined: {fix}"


def _errors_without_signals(policy: LoadPolicy) -> Iterator[tuple[Path, str]]:
    """Yield what keeps the gateway from measuring the servers, or Kubernetes alone from finding them."""
    spec = policy.spec
    instances = spec.instances
    if spec.has_only_backlog and spec.scaling is None:
        fix = "add `scaling: {scaleTargetRef: {name: WORKERS}}` with the name of the workers' Deployment"
        yield ("spec", "scaling"), f"required for a `backlog` without `signals`; {fix}"
    if spec.has_only_backlog:
        if not is_keyed_by_pod(policy):
            yield _KEY, _KEYED_BY_POD
        return
    if spec.routing is None:
        yield ("spec", "signals"), "required; add a preset, or `routing: {}` for the gateway to measure the load"
        return
    if spec.routing.balancer == "envoy":
        yield _BALANCER, "without `signals`, only the picker measures the load; remove it, or add `signals`"
    if spec.scaling is None and "service" not in instances.selector:
        fix = "add `service: NAME` with a Service in the policy's namespace, or add `scaling`"
        yield ("spec", "instances", "selector"), f"without `signals`, Kubernetes must list the pods: {fix}"
    if not is_keyed_by_pod(policy):
        yield _KEY, _KEYED_BY_POD
    labels = set(template_labels(instances.endpoint))
    if "pod_ip" not in labels or labels - {"pod_ip", instances.key, *instances.selector}:
        yield _ENDPOINT, 'without `signals`, give the pods\' address and port, such as "http://{pod_ip}:8000"'


def _fields_that_need_picker(spec: Spec) -> list[str]:
    """Return the fields that are set, but could not take effect because the balancing is left to Envoy."""
    routing = spec.routing
    if routing is None or routing.balancer != "envoy":
        return []
    is_set = {
        "admission": spec.admission is not None,
        "jobs": spec.jobs is not None,
        "routing.prefill": routing.prefill is not None,
        "routing.timeout": routing.timeout is not None,
        "routing.sticky": routing.sticky is not None,
        "routing.combine": routing.combine,
        "routing.prefixAware": routing.prefixAware is True,
        "routing.dataParallelSize": (routing.dataParallelSize or 1) > 1,
        "routing.offloadedCacheTokens": bool(routing.offloadedCacheTokens),
        "scaling.idleAfter": spec.scaling is not None and spec.scaling.idleAfter is not None,
    }
    return [name for name in is_set if is_set[name]]


def gateway_warnings(spec: Spec) -> Iterator[tuple[Path, str]]:
    """Yield the field and message of each limitation that the policy would meet behind a gateway."""
    if spec.admission is not None and spec.concurrency is None and spec.is_llm:
        fix = "to limit it, add `concurrency: {perInstance: N}`"
        yield _ADMISSION, f"the number of running non-streaming requests is not limited; {fix}"
    if _admits_streams_by_latency(spec):
        fix = "set a target for the first token, such as `slo: {ttft: 2s}`"
        yield _ADMISSION, f"without slo.ttft, a stream may wait as long as slo.latency for its first token; {fix}"
    may_overlook_options = spec.routing is not None and spec.routing.serverName is None
    if may_overlook_options and (problem := _endpoint_problem(spec.instances.endpoint)):
        yield _ENDPOINT, problem


def _admits_streams_by_latency(spec: Spec) -> bool:
    """Return whether an LLM's end-to-end target stands in for a TTFT target that the policy could have."""
    if spec.admission is None or spec.admission.maxWait is not None or not spec.is_llm:
        return False
    return spec.slo.ttft is None and spec.slo.sets("latency") and Signal.TTFT in spec.measured_signals


def _endpoint_problem(template: str) -> str:
    """Name what the gateway needs in order to use an endpoint template; empty if it needs nothing."""
    scheme, _, address = template.rpartition("://")
    if scheme.lower() == "https":
        return "the gateway needs --server-urls for https, and routing.serverName for servers given by IP address"
    if address.partition("/")[2]:
        return "the gateway ignores an endpoint's path unless it has --server-urls"
    return ""
