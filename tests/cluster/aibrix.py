"""Stand-in for AIBrix: the PodAutoscaler CRD and its controller's behaviour. No AIBrix code runs."""

from support.eventually import eventually
from support.objects import hpa

from lab.cluster.api import ApiError

GROUP, KIND, PLURAL = "autoscaling.aibrix.ai", "PodAutoscaler", "podautoscalers"
API = f"{GROUP}/v1alpha1"
DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
NUMBER, TEXT = {"type": "integer", "format": "int32"}, {"type": "string"}


def thing(*required, **properties):
    return {"type": "object", "properties": properties, **({"required": [*required]} if required else {})}


def things(**properties):
    return {"type": "array", "items": thing(**properties)}


SPEC = thing(
    "maxReplicas",
    "scaleTargetRef",
    "scalingStrategy",
    scaleTargetRef=thing(apiVersion=TEXT, kind=TEXT, name=TEXT, namespace=TEXT),
    subTargetSelector=thing(roleName=TEXT),
    minReplicas=NUMBER,
    maxReplicas=NUMBER,
    scalingStrategy={**TEXT, "enum": ["HPA", "KPA", "APA"]},
    metricsSources=things(
        **dict.fromkeys(
            ("metricSourceType", "protocolType", "endpoint", "path", "port", "targetMetric", "targetValue"), TEXT
        )
    ),
)
STATUS = thing(
    actualScale=NUMBER,
    desiredScale=NUMBER,
    conditions=things(type=TEXT, status=TEXT, reason=TEXT, message=TEXT, lastTransitionTime=TEXT),
)


def define(cluster):
    """Once for all tests of a control plane."""
    schema = {"openAPIV3Schema": thing(spec=SPEC, status=STATUS)}
    version = {"name": "v1alpha1", "served": True, "storage": True, "schema": schema, "subresources": {"status": {}}}
    names = {"kind": KIND, "listKind": f"{KIND}List", "plural": PLURAL, "singular": KIND.lower()}
    spec = {"group": GROUP, "scope": "Namespaced", "names": names, "versions": [version]}
    try:
        cluster.api().post(DEFINITIONS, {"metadata": {"name": f"{PLURAL}.{GROUP}"}, "spec": spec})
    except ApiError as error:
        if error.status != 409:
            raise
    eventually(lambda: cluster.api().get(f"/apis/{API}/{PLURAL}"))


def pod_autoscaler(name="web", workload="web", strategy="APA", **spec):
    """As in AIBrix's samples: by the use of the KV cache. Further fields as AIBrix names them."""
    source = {"metricSourceType": "pod", "protocolType": "http", "port": "8000", "path": "metrics"}
    source |= {"targetMetric": "gpu_cache_usage_perc", "targetValue": "0.5"}
    target = {"apiVersion": "apps/v1", "kind": "Deployment", "name": workload}
    spec = {"scalingStrategy": strategy, "scaleTargetRef": target, "metricsSources": [source], **spec}
    return {"apiVersion": API, "kind": KIND, "metadata": {"name": name}, "spec": spec}


class Aibrix:
    """Its controller, turned by hand. By its metrics the fewest replicas are enough."""

    def __init__(self, world, name="web"):
        self._world, self._name = world, name
        self._path = f"/apis/{API}/namespaces/{world.namespace}/{PLURAL}/{name}"

    def live(self):
        return self._world.api.get(self._path)

    def bounds(self):
        spec = self.live()["spec"]
        return spec.get("minReplicas"), spec["maxReplicas"]

    def reconcile(self):
        live, (least, most) = self.live(), self.bounds()
        by_hpa = live["spec"]["scalingStrategy"] == "HPA"
        status = self._by_hpa(live, least, most) if by_hpa else self._by_itself(live, least or 1, most)
        self._world.api.merge(f"{self._path}/status", {"status": status}, fieldManager="manager")

    def _by_hpa(self, live, least, most):
        workload = live["spec"]["scaleTargetRef"]["name"]
        made = hpa(workload, least=least, most=most)
        owner = {"apiVersion": API, "kind": KIND, "name": self._name, "uid": live["metadata"]["uid"]}
        marks = live["metadata"].get("annotations", {})
        name = f"{self._name}-hpa"
        made["metadata"] = {
            "name": name,
            "annotations": marks,
            "ownerReferences": [{**owner, "controller": True, "blockOwnerDeletion": True}],
        }
        path = f"{self._world.paths.hpas}/{name}"
        told = self._world.api.apply(path, made, "manager", force="true").get("status") or {}
        return {"actualScale": told.get("currentReplicas", 0), "desiredScale": told.get("desiredReplicas", 0)}

    def _by_itself(self, live, least, most):
        """A workload at 0 stays there."""
        path = f"{self._world.paths.deployments}/{live['spec']['scaleTargetRef']['name']}/scale"
        runs = self._world.api.get(path)["spec"].get("replicas", 0)
        wanted = min(least, most) if runs else 0
        if wanted != runs:
            self._world.api.merge(path, {"spec": {"replicas": wanted}}, fieldManager="manager")
        return {"actualScale": runs, "desiredScale": wanted}
