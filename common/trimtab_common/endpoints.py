"""The address at which clients reach an instance or a pod, and whether they may be sent there. No I/O."""

import re
from collections.abc import Mapping
from sys import intern
from urllib.parse import urlsplit

from trimtab_common.kubernetes.pods import Pod
from trimtab_common.policy.address import host_matches
from trimtab_common.policy.instance_labels import is_keyed_by_pod, template_labels
from trimtab_common.policy.schema import LoadPolicy

SERVICE_LABEL = "service"
"""The label that the Prometheus Operator adds to a Service's series. Labels such as `job` may span any pods."""
SERVICE_WIDE_LABELS = frozenset({SERVICE_LABEL, "namespace", "cluster", "job", "endpoint"})
"""The labels that are equal for all pods of a Service. A selector with any other may mean only some of them."""
LINK_LOCAL = "169.254.0.0/16"
"""The range of cloud metadata services, to which clients must never be routed."""
_HOST_OR_PORT = re.compile(r"([A-Za-z0-9_]([A-Za-z0-9_.-]{0,251}[A-Za-z0-9_])?|\[[0-9A-Fa-f:]+\])(:[0-9]{1,5})?")
_URL = re.compile(rf"https?://{_HOST_OR_PORT.pattern}(/[A-Za-z0-9_./-]{{0,200}})?")


def service_name(policy: LoadPolicy) -> str | None:
    """Return the Service, in the policy's namespace, whose pods the policy's selector stands for; None if none."""
    selector = policy.spec.instances.selector
    is_local = selector.get("namespace", policy.metadata.namespace) == policy.metadata.namespace
    return selector.get(SERVICE_LABEL) if is_local and selector.keys() <= SERVICE_WIDE_LABELS else None


def render_pod_endpoint(policy: LoadPolicy, name: str, ip: str) -> str | None:
    """Return a pod's endpoint; None if `instances.allow` forbids it, or it needs a label that only Prometheus has."""
    rules = policy.spec.instances
    labels = {**rules.selector, rules.key: name} if is_keyed_by_pod(policy) else rules.selector
    endpoint = render_endpoint(rules.endpoint, labels, ip)
    pod = Pod(name, "", ip, ready=True, terminating=False)
    return endpoint if endpoint and is_endpoint_allowed(policy, endpoint, labels, pod) else None


def strip_port(name: str) -> str:
    """Return the host of a `host:port` or `[ipv6]:port` address; return any other string unchanged."""
    return re.sub(r"^\[?([^\[\]]*?)\]?:\d{1,5}$", r"\1", name)


def render_endpoint(template: str, labels: Mapping[str, str], pod_ip: str | None) -> str | None:
    """Fill an endpoint template's `{label}` placeholders from the labels and the pod's IP address.

    Return None if a value is missing, and an empty string if one is not a valid host or port. A label that is the whole
    endpoint may also be a URL, as LiteLLM's `api_base` is.
    """
    endpoint = template
    for name in template_labels(template):
        value = labels.get(name)
        if name == "pod_ip":
            value = pod_ip or value or strip_port(labels.get("instance", ""))
        if not value:
            return None
        if name == "pod_ip" and ":" in value:
            value = f"[{value}]"
        if not _HOST_OR_PORT.fullmatch(value) and not (template == f"{{{name}}}" and _URL.fullmatch(value)):
            return ""
        endpoint = endpoint.replace(f"{{{name}}}", value)
    return intern(endpoint)  # the same string recurs in every tick


def is_endpoint_allowed(
    policy: LoadPolicy, endpoint: str, labels: Mapping[str, str], pod: Pod | None, *, uses_kubernetes: bool = True
) -> bool:
    """Return whether clients may be routed to an endpoint. Metric labels are untrusted, so the address is checked."""
    if not endpoint:
        return False
    rules = policy.spec.instances
    if rules.allow:
        return any(host_matches(_host_of(endpoint), entry) for entry in rules.allow)
    for name in template_labels(rules.endpoint):
        checked = name in rules.selector or (name == "pod_ip" and pod and pod.ip)
        if not checked and not (name == rules.key and is_keyed_by_pod(policy)) and not labels.get(name, "").isdigit():
            break
    else:
        return True
    if not uses_kubernetes:
        return not host_matches(_host_of(endpoint), LINK_LOCAL)
    return pod is not None and pod.ip is not None and host_matches(_host_of(endpoint), pod.ip)


def _host_of(endpoint: str) -> str:
    """Return the host name of an endpoint given as a URL or as `host:port`."""
    return urlsplit(endpoint if "://" in endpoint else f"//{endpoint}").hostname or ""
