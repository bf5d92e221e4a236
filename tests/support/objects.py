"""Kubernetes objects that tests put on a control plane."""

from lab.cluster.api import ApiError


class Paths:
    """The API paths of one namespace."""

    def __init__(self, namespace):
        self.namespace = namespace
        self.hpas = f"/apis/autoscaling/v2/namespaces/{namespace}/horizontalpodautoscalers"
        self.scaled_objects = f"/apis/keda.sh/v1alpha1/namespaces/{namespace}/scaledobjects"
        self.deployments = f"/apis/apps/v1/namespaces/{namespace}/deployments"
        self.pods = f"/api/v1/namespaces/{namespace}/pods"
        self.events = f"/api/v1/namespaces/{namespace}/events"
        self.new_events = f"/apis/events.k8s.io/v1/namespaces/{namespace}/events"
        self.leases = f"/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases"


def deployment(name="web", replicas=2):
    """A Deployment whose pods ask for one core and 1 GiB."""
    requests = {"cpu": "1", "memory": "1Gi"}
    container = {"name": "model", "image": "none", "resources": {"requests": requests}}
    template = {
        "metadata": {"labels": {"app": name}},
        "spec": {"containers": [container], "terminationGracePeriodSeconds": 1},
    }
    spec = {"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "template": template}
    return {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": spec}


def utilization(resource, percent):
    """One metric of an HPA."""
    target = {"type": "Utilization", "averageUtilization": percent}
    return {"type": "Resource", "resource": {"name": resource, "target": target}}


PERCENT_PLACEHOLDER = utilization("cpu", 100_000_000)
CORES_PLACEHOLDER = {
    "type": "Resource",
    "resource": {"name": "cpu", "target": {"type": "AverageValue", "averageValue": "1M"}},
}


def hpa(name="web", least=2, most=10, cpu=70, memory=80):
    """An HPA on the Deployment of the same name. None leaves a field out."""
    spec = {"scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": name}}
    spec |= {key: value for key, value in (("minReplicas", least), ("maxReplicas", most)) if value is not None}
    metrics = [utilization(kind, value) for kind, value in (("cpu", cpu), ("memory", memory)) if value is not None]
    spec |= {"metrics": metrics} if metrics else {}
    return {"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": name}, "spec": spec}


def scaled_object(name="web", workload="web", **spec):
    """A ScaledObject of KEDA with one trigger. Further fields as KEDA names them."""
    query = {"serverAddress": "http://prometheus:9090", "query": "sum(vllm:num_requests_waiting)", "threshold": "5"}
    spec = {"scaleTargetRef": {"name": workload}, "triggers": [{"type": "prometheus", "metadata": query}], **spec}
    return {"apiVersion": "keda.sh/v1alpha1", "kind": "ScaledObject", "metadata": {"name": name}, "spec": spec}


def managers(thing):
    """(manager, operation) of the object's managedFields, without those of its status."""
    entries = thing["metadata"].get("managedFields", ())
    return {(entry["manager"], entry["operation"]) for entry in entries if entry.get("subresource") != "status"}


KINDS = (
    "/apis/apps/v1/namespaces/{}/deployments",
    "/apis/autoscaling/v2/namespaces/{}/horizontalpodautoscalers",
    "/apis/coordination.k8s.io/v1/namespaces/{}/leases",
    "/apis/rbac.authorization.k8s.io/v1/namespaces/{}/roles",
    "/apis/rbac.authorization.k8s.io/v1/namespaces/{}/rolebindings",
    "/apis/keda.sh/v1alpha1/namespaces/{}/scaledobjects",
    "/api/v1/namespaces/{}/configmaps",
    "/api/v1/namespaces/{}/secrets",
    "/api/v1/namespaces/{}/serviceaccounts",
    "/api/v1/namespaces/{}/services",
)


def objects(api, namespace):
    """Every object of a namespace but pods and Events, less what the API server and its controllers write."""
    found = {}
    for kind in KINDS:
        try:
            items = api.get(kind.format(namespace))["items"]
        except ApiError:  # no CRD of that kind
            continue
        for thing in items:
            assert "trimtab" not in {manager for manager, _ in managers(thing)}
            for name in ("resourceVersion", "generation", "managedFields"):
                thing["metadata"].pop(name, None)
            thing["metadata"].get("annotations", {}).pop("deployment.kubernetes.io/revision", None)
            thing.pop("status", None)
            thing.get("spec", {}).pop("replicas", None)  # who scales a workload moves them
            found[kind, thing["metadata"]["name"]] = thing
    return found
