"""Templates for the files that `trimtab init` writes: policies and the kustomize installation."""

import math
import re
from collections import Counter
from collections.abc import Mapping, Sequence

from trimtab._project import DOCS
from trimtab_common.policy.assumed_slo import TASK_SECONDS
from trimtab_common.policy.base import MANAGEMENT_URL_FORMAT, Backlog
from trimtab_common.policy.quantity import duration_text
from trimtab_common.policy.roles import Role
from trimtab_common.policy.scaling import DEFAULT_API_VERSIONS
from trimtab_common.scaler_kinds import HPA, SCALED_OBJECT
from trimtab_common.signals import Signal
from trimtab_common.terminal import printable
from trimtab_controller.commands.init.choice_flags import LATENCY_TARGETS, ReplicaBounds, merge_slo
from trimtab_controller.commands.init.discovery import DiscoveredService
from trimtab_controller.commands.init.gateway import in_cluster_url, namespace_flags
from trimtab_controller.commands.init.slo import suggest_slo
from trimtab_controller.hpa_documents.manifest import find_manifest
from trimtab_controller.observe.kubernetes.cluster_inventory import AutoscalerInfo, Workload
from trimtab_controller.observe.prometheus.scrape_detection import round_scrape_interval

KUSTOMIZATION = "kustomization.yaml"
REDIS_URL = "TRIMTAB_REDIS_URL"
RABBITMQ_MOUNT_PATH = "/etc/trimtab/rabbitmq"
RABBITMQ_URL_FILE = f"{RABBITMQ_MOUNT_PATH}/url"
PICKER_FLAGS = ("--listen=0.0.0.0:9002", "--metrics-listen=0.0.0.0:9003", "--tls")
"""The picker's flags in the gateway component. A patch replaces the whole argument list, so it must repeat them."""
MAX_REPLICAS_FACTOR = 2
"""A suggested maximum is this multiple of the current replicas: room for a peak, at a bounded cost."""
SLO_HINT = "# slo: {latency: 60s}  # set a target above the duration of a request"
SLOTS_HINT = (
    "  # concurrency: {perInstance: 1}  # the requests that one pod runs at once; set it to scale before they queue\n"
)
ASYNC_PAGE_HINT = (
    "    # Serve /metrics from an `async def` endpoint, or scrapes time out under load:\n"
    f"    # {DOCS}/signals.md#metrics-under-load\n"
)
_PLAIN_SCALAR = re.compile(r"([a-z]|\.\./)[A-Za-z0-9_./-]*")
_YAML_KEYWORDS = frozenset({"null", "true", "false", "yes", "no", "on", "off", "y", "n"})
"""Words that are not text in YAML 1.1, which kubectl and kustomize read."""
_SUBSTITUTED_DOLLAR = re.compile(r"\$(?=[{$])")
"""The start of what a Flux Kustomization with `postBuild` variables rewrites: `${name}` and `$$`."""


def scalar(text: str) -> str:
    """Format text as a YAML scalar, with quotes only where it could be read as something else."""
    return text if _PLAIN_SCALAR.fullmatch(text) and text.lower() not in _YAML_KEYWORDS else quote(text)


def quote(text: str) -> str:
    """Format text as a double-quoted YAML scalar on one line."""
    escaped = text.replace("\\", "\\\\").replace('"', '\\"')
    return '"' + "".join(char if char.isprintable() else f"\\U{ord(char):08x}" for char in escaped) + '"'


def escape_substitutions(text: str) -> str:
    """Escape what Flux would substitute, in YAML or PromQL whose dollar signs are all in double quotes or comments."""
    return _SUBSTITUTED_DOLLAR.sub(r"\\x24", text)


def render_policy(service: DiscoveredService, *, cluster_known: bool = True) -> str:
    """Render a discovered service's policy as YAML, with a comment on each choice.

    `cluster_known` tells whether the cluster inventory is complete.
    """
    if service.backlog is not None:
        sections = _render_workers(service, service.backlog)
    else:
        sections = _render_with_metrics(service) if service.has_metrics else _render_without_metrics(service)
        sections += "" if service.target.preset.llm else SLOTS_HINT
        sections += _render_scaling(service, cluster_known=cluster_known)
    mode = "enforce" if service.choices.is_enforced else "observe"
    policy = f"""\
# Written by `trimtab init`. A file for Trimtab, not an object for kubectl.
apiVersion: trimtab/v1
kind: LoadPolicy
metadata: {{name: {scalar(service.name)}, namespace: {scalar(service.namespace)}}}
spec:
  mode: {mode}  # observe changes nothing, enforce acts
{sections}"""
    return escape_substitutions(policy)


def _render_workers(service: DiscoveredService, backlog: Backlog) -> str:
    """Render the sections for task workers. Scaling is all that Trimtab does for them, so it is turned on."""
    slo = merge_slo({"latency": duration_text(TASK_SECONDS)}, service.choices.slo)
    sections = f"""\
  backlog: {_render_backlog(backlog)}
  slo: {_render_fields(slo)}  # how long a task may wait
"""
    if service.scaler is not None or service.workload is None:
        return sections + _render_scaling(service, cluster_known=True)
    longest_task = ", which must exceed the longest task" if backlog.why_running_tasks_are_hidden else ""
    return f"""{sections}{_render_new_hpa(service, service.workload, service.instances or 1)}\
    # idleAfter: 30m  # with minReplicas: 0, stop every worker after this idle time{longest_task}
"""


def _render_fields(fields: Mapping[str, str]) -> str:
    """Render validated fields of an SLO as a mapping on one line."""
    return "{" + ", ".join(f"{name}: {' '.join(value.split())}" for name, value in fields.items()) + "}"


def _render_backlog(backlog: Backlog) -> str:
    """Render the value of a policy's `backlog`, with a comment on its broker."""
    queues = f"{backlog.kind}: [{', '.join(map(scalar, backlog.names))}]"
    if backlog.broker == "rabbitmq":
        return f"{{{queues}, broker: rabbitmq, urlFile: {backlog.urlFile}}}  # from the Secret trimtab-rabbitmq"
    return f"{{{queues}}}  # add `url` if the broker is not the controller's Redis"


def _render_without_metrics(service: DiscoveredService) -> str:
    """Render the sections up to `scaling` for servers whose durations and slots nothing has measured yet."""
    slo = f"slo: {_render_fields(service.choices.slo)}" if service.choices.slo else SLO_HINT
    return f"""\
  instances:
    selector: {{service: {quote(service.target.selector["service"])}}}  # the Service that selects its pods
    endpoint: "{service.endpoint}"  # where the gateway reaches a pod
  routing: {{}}  # it has no known metrics, so only requests through the gateway count as load
  {slo}
  # admission: {{}}  # refuse requests that wait too long; needs slo or concurrency
  # jobs: {{}}  # accept jobs over HTTP; needs components/gateway-jobs
"""


def _render_with_metrics(service: DiscoveredService) -> str:
    """Render the sections up to `scaling` for servers that Prometheus scrapes."""
    target = service.target
    selector = ", ".join(f"{name}: {quote(value)}" for name, value in target.selector.items())
    scrape_seconds = round_scrape_interval(target.every)
    port_note = "; the port is a guess" if service.is_port_assumed else ""
    page_hint = ASYNC_PAGE_HINT if target.preset.async_page else ""
    samples = "pushes" if target.is_pushed else "scrapes"
    return f"""\
  instances:
    selector: {{{selector}}}  # the labels of its series in Prometheus
    key: {service.key}  # the label that identifies an instance
    endpoint: "{service.endpoint}"  # where clients reach an instance{port_note}
  signals:
{page_hint}\
    preset: {target.preset.name}  # it exports {target.preset.requires[0]}
    window: {math.ceil(4 * scrape_seconds / 60)}m  # at least four {samples}: they come every {scrape_seconds:.0f} s
  {_render_slo(service)}
{_render_routing(service)}"""


def _render_routing(service: DiscoveredService) -> str:
    """Render a policy's `routing` section, and the hints on models and admission that apply to it."""
    if service.role is Role.PREFILL:
        return "  routing: {}  # prefill servers: enforce this policy together with the one that names it\n"
    routing = "{}  # endpoint weights for clients, in Redis"
    if service.prefill:
        routing = f"{{prefill: {scalar(service.prefill)}}}  # the policy whose servers prefill long prompts"
        if service.has_proxy or service.target.preset.name != "vllm":  # the gateway speaks only vLLM's protocol
            routing = (
                f"{{prefill: {scalar(service.prefill)}, prefillSidecar: true}}  # llm-d's sidecar calls those servers"
            )
    admission_needs = "" if service.target.preset.llm else "; without slo.latency, needs concurrency: {perInstance: N}"
    return (
        f"  routing: {routing}\n{_render_models_hint(service)}"
        f"  # admission: {{}}  # queue requests at the gateway while the servers are full{admission_needs}\n"
    )


def _render_models_hint(service: DiscoveredService) -> str:
    """Render a YAML comment that offers an LLM service's model names as `routing.models`; empty if none is known.

    It is only a hint, because a fixed list would hide adapters that are loaded later.
    """
    if not (service.target.preset.llm and service.target.models):
        return ""
    names = ", ".join(map(quote, sorted(service.target.models)))
    return f"  # The gateway asks the servers for their models. To list them instead: routing: {{models: [{names}]}}\n"


def _render_slo(service: DiscoveredService) -> str:
    """Render a policy's `slo` section, or a YAML comment that explains why it has none."""
    targets, basis = suggest_slo(service)
    suggested = {str(signal): duration_text(seconds) for signal, seconds in targets.items()}
    if fields := merge_slo(suggested, service.choices.slo):
        comment = "" if service.choices.slo.keys() & LATENCY_TARGETS else f"  # {basis}: set your own target"
        return f"slo: {_render_fields(fields)}{comment}"
    if Signal.LATENCY in service.target.preset.queries:
        return f"{SLO_HINT}; {basis}"
    return f"# no `slo`: {basis}"  # a target that cannot be measured counts as missing data, which blocks scale-in


def explain_no_scaling(service: DiscoveredService, *, cluster_known: bool) -> str:
    """Return why a service's policy can have no `scaling` section; empty if it can."""
    autoscaler = service.scaler
    if len(service.scalers) > 1:
        names = " and ".join(f"{one.scaler.word} {one.name}" for one in service.scalers)
        return f"its instances are scaled by {names}, and a policy can manage only one"
    if service.replicas_conflict:
        return " ".join(printable(service.replicas_conflict).split())
    if not cluster_known and autoscaler is None and service.backlog is None:
        return "the autoscalers could not be read from Kubernetes"
    if service.workload is None:
        return "its instances do not belong to one workload in Kubernetes"
    if autoscaler is not None:
        return f"{autoscaler.scaler.word} {autoscaler.name} belongs to {autoscaler.owner}" if autoscaler.owner else ""
    kind, name = service.workload
    is_scalable = kind in DEFAULT_API_VERSIONS
    return "" if is_scalable else f"{printable(kind)} {scalar(name)} is not a kind of workload that is known to scale"


def _render_scaling(service: DiscoveredService, *, cluster_known: bool) -> str:
    """Render a policy's `scaling` section, or a YAML comment that offers one or explains why it has none."""
    reason = explain_no_scaling(service, cluster_known=cluster_known)
    if reason or service.workload is None:
        return f"  # no `scaling`: {reason}\n"
    autoscaler = service.scaler
    bounds = service.choices.replicas
    if autoscaler is None and bounds is None:
        return _render_scaling_example(service.workload, service.replicas or 1)
    if autoscaler is None:
        return _render_new_hpa(service, service.workload, service.replicas or 1)
    kind, name = service.workload if autoscaler.scaler == HPA else (autoscaler.scaler.kind, autoscaler.name)
    api = "" if kind in DEFAULT_API_VERSIONS else f"apiVersion: {autoscaler.api}, "
    text = (
        f"  scaling:\n    scaleTargetRef: {{{api}kind: {kind}, name: {scalar(name)}}}  # scaled by "
        f"{autoscaler.scaler.word} {autoscaler.name}\n"
    )
    if bounds is not None:
        return text + _render_bounds(bounds)
    if autoscaler.low:
        text += (
            f"    minReplicas: {autoscaler.low}  # as it is now; raised when load needs it, "
            f"up to its {autoscaler.high}\n"
        )
    return text


def _render_bounds(bounds: ReplicaBounds) -> str:
    """Render chosen bounds. A minimum of 0 is left to the autoscaler, which then wakes the workload itself."""
    minimum = f"    minReplicas: {bounds.low}  # raised when load needs it\n" if bounds.low else ""
    return f"{minimum}    maxReplicas: {bounds.high}\n"


def _render_new_hpa(service: DiscoveredService, workload: Workload, replicas: int) -> str:
    """Render `scaling` for a workload without an autoscaler. Unless one is chosen, the minimum is its `replicas`."""
    kind, name = workload
    text = f"  scaling:  # Trimtab creates an HPA\n    scaleTargetRef: {{kind: {kind}, name: {scalar(name)}}}\n"
    if service.choices.replicas is not None:
        return text + _render_bounds(service.choices.replicas)
    return f"""{text}\
    minReplicas: {replicas}  # as many as run now; lower it to save replicas at low load
    maxReplicas: {MAX_REPLICAS_FACTOR * replicas}  # set as many as you have room for
"""


def _render_scaling_example(workload: Workload, replicas: int) -> str:
    """Render a commented-out `scaling` section for a workload without an autoscaler."""
    kind, name = workload
    return f"""\
  # scaling:  # no autoscaler was found; uncomment these four lines, and Trimtab creates an HPA
  #   scaleTargetRef: {{kind: {kind}, name: {scalar(name)}}}  # the workload that runs its pods
  #   minReplicas: {replicas}  # as many as run now; lower it to save replicas at low load
  #   maxReplicas: {MAX_REPLICAS_FACTOR * replicas}  # set as many as you have room for
"""


def manifest_advice(fleet: Sequence[DiscoveredService]) -> list[str]:
    """Return how to keep deployments from resetting the minimums that the generated policies move."""
    moved = [
        (autoscaler.scaler, f"{service.namespace}/{autoscaler.name}", _states_minimum(autoscaler))
        for service in fleet
        if (autoscaler := service.scaler) and service.workload and autoscaler.low and not autoscaler.owner
        if not service.replicas_conflict
    ]
    advice = [f"The manifest of {kind.word} {name} states {kind.min}." for kind, name, is_stated in moved if is_stated]
    if hpas := ", ".join(name for scaler, name, is_stated in moved if scaler == HPA and is_stated is not False):
        advice.append(
            f"Once its policy is in `mode: enforce`, remove minReplicas from the manifest of HPA {hpas}. "
            "Otherwise each deployment resets the minimum. "
            f"Removing it can stop pods too, so follow {DOCS}/gitops.md#migrate-an-existing-manifest."
        )
    if scaled_objects := ", ".join(name for scaler, name, _ in moved if scaler == SCALED_OBJECT):
        advice.append(
            f"Deployments can reset the minReplicaCount of ScaledObject {scaled_objects}, and omitting it means 0. "
            f"See {DOCS}/gitops.md#scaledobject."
        )
    return advice


def _states_minimum(autoscaler: AutoscalerInfo) -> bool | None:
    """Return whether an autoscaler's manifest states its minimum; None if that is not known."""
    manifest = None if autoscaler.view is None else find_manifest(autoscaler.view)
    return None if manifest is None else manifest.states_minimum


def home_namespace(namespaces: Counter[str]) -> str:
    """Choose where to install Trimtab: in `default` if that has services, else in the namespace with the most."""
    # kustomize treats objects without a namespace as in `default`, so separate RBAC for it would be a duplicate.
    return min(namespaces, key=lambda name: (name != "default", -namespaces[name]))


def render_installation(
    policies: Sequence[str],
    manifests: str,
    namespaces: Counter[str],
    urls: Mapping[str, str],
    image: str,
    *,
    gateway_namespaces: Sequence[str] = (),
    with_rabbitmq: bool = False,
) -> dict[str, str]:
    """Render the kustomize files that install Trimtab with these policies; return their contents by path.

    Args:
        namespaces: the number of services in each namespace. The controller gets RBAC for all of them.
        urls: the controller's environment. Without a Redis URL, the installation runs a Redis.
        gateway_namespaces: the namespaces whose policies the gateway serves; empty to install no gateway.
        with_rabbitmq: whether to mount the Secret with the URL of RabbitMQ's management API.
    """
    home = home_namespace(namespaces)
    others = [name for name, _ in namespaces.most_common() if name != home]
    images = render_image(image) if image else ""
    files = {
        KUSTOMIZATION: f"""\
# Written by `trimtab init`: Trimtab in namespace {home}, with the policies beside this file.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [{", ".join(map(scalar, [f"{manifests}/base", *others]))}]
configMapGenerator:
  - name: trimtab-policies
    behavior: replace
    files: [{", ".join(map(scalar, policies))}]
generatorOptions: {{ disableNameSuffixHash: true }}
transformers:
  - |-
    apiVersion: builtin
    kind: NamespaceTransformer
    metadata: {{ name: namespace, namespace: {scalar(home)} }}
    unsetOnly: true
{images}patches:
  - patch: |
      apiVersion: apps/v1
      kind: Deployment
      metadata:
        name: trimtab
      spec:
        template:
          spec:
            containers:
              - name: trimtab
{_render_env(urls)}"""
    }
    if with_rabbitmq:
        files[KUSTOMIZATION] += _render_rabbitmq_mount(home)
    if gateway_namespaces:
        files[KUSTOMIZATION] += _render_gateway(manifests, home, gateway_namespaces, urls.get(REDIS_URL, ""))
    else:
        files[KUSTOMIZATION] += _render_redis_component(manifests, home, has_redis=REDIS_URL in urls)
    for namespace in others:
        roles = [f"../{manifests}/managed-namespace"]
        if namespace in gateway_namespaces:
            roles.append(f"{roles[0]}/deletion-cost")
        files[f"{namespace}/{KUSTOMIZATION}"] = f"""\
# Trimtab's RBAC permissions in namespace {namespace}.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: {scalar(namespace)}
resources: [{", ".join(map(scalar, roles))}]
patches:
  - target: {{ kind: RoleBinding }}
    patch: '[{{"op": "replace", "path": "/subjects/0/namespace", "value": "{home}"}}]'
"""
    return files


def render_image(image: str) -> str:
    """Render the line of a kustomization that sets Trimtab's image."""
    name, _, tag = image.rpartition(":")
    name, tag = (image, "latest") if not name or "/" in tag else (name, tag)  # a registry may have a port
    return f"images: [{{ name: trimtab, newName: {quote(name)}, newTag: {quote(tag)} }}]\n"


def _render_env(variables: Mapping[str, str]) -> str:
    """Render a container's `env` in a patch. An empty one is left out, because it would delete the container's own."""
    lines = [f"                  - {{ name: {name}, value: {quote(value)} }}\n" for name, value in variables.items()]
    return "".join(["                env:\n", *lines]) if lines else ""


def redis_secret_command(home: str) -> str:
    """Return the command that creates the password for components/redis."""
    return f'kubectl create secret generic trimtab-redis -n {home} --from-literal=password="$(openssl rand -hex 24)"'


def rabbitmq_secret_command(home: str) -> str:
    """Return the command that stores the URL of RabbitMQ's management API."""
    return f"kubectl create secret generic trimtab-rabbitmq -n {home} --from-literal=url={MANAGEMENT_URL_FORMAT}"


def _render_rabbitmq_mount(home: str) -> str:
    """Render the end of the controller's patch. The Secret is optional, so that the controller can report its lack."""
    return f"""\
                volumeMounts:
                  - {{ name: rabbitmq, mountPath: {RABBITMQ_MOUNT_PATH}, readOnly: true }}
            volumes:
              - {{ name: rabbitmq, secret: {{ secretName: trimtab-rabbitmq, optional: true }} }}
# Store the URL of RabbitMQ's management API, with a user that has the tag `monitoring`:
#   {rabbitmq_secret_command(home)}
"""


def _render_redis_component(manifests: str, home: str, *, has_redis: bool) -> str:
    """Render the `components` of an installation without a gateway: a Redis, or the offer of a password for one."""
    if has_redis:
        return f"""\
# If Redis needs a password, store it, and uncomment the last line:
#   kubectl create secret generic trimtab-redis -n {home} --from-file=password=FILE
# components: [{scalar(f"{manifests}/components/redis-password")}]
"""
    return f"""\
# redis: runs a Redis for the controller's state, since none was found. Create its password:
#   {redis_secret_command(home)}
components: [{scalar(f"{manifests}/components/redis")}]
"""


def _render_gateway(manifests: str, home: str, namespaces: Sequence[str], redis_url: str) -> str:
    """Render the gateway's entry in a kustomization's `patches`, followed by its `components`."""
    args = ", ".join(map(scalar, ["gateway", *namespace_flags(namespaces), *PICKER_FLAGS]))
    names = ["gateway", "deletion-cost"]
    redis_note = "If Redis needs a password, add redis-password, which sets it for the controller and the gateway."
    if not redis_url:
        names.append("redis")
        redis_note = (
            f"redis: runs a Redis, since none was found. Create its password:\n#   {redis_secret_command(home)}"
        )
    env = _render_env({REDIS_URL: redis_url} if redis_url else {})
    # A patch with a `target` may match nothing, so the component can be removed on its own.
    return f"""\
  - target: {{ kind: Deployment, name: trimtab-gateway }}
    patch: |
      apiVersion: apps/v1
      kind: Deployment
      metadata:
        name: trimtab-gateway
      spec:
        template:
          spec:
            initContainers:
              - name: picker
                args: [{args}]
{env}\
# gateway: one for all services, at {in_cluster_url(home)}. It is optional, and needs Kubernetes 1.30.
# deletion-cost: lets the controller patch the pods in {home}, so that a scale-down removes idle ones first.
# {redis_note}
components: [{", ".join(scalar(f"{manifests}/components/{name}") for name in names)}]
"""
