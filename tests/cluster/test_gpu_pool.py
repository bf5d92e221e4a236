"""Two models share a ResourceQuota on nvidia.com/gpu, under the real HPA, Deployment and quota controllers."""

import contextlib
import json

import pytest
import yaml
from acceptance_world import ROOT
from support.eventually import eventually
from support.objects import deployment, hpa, scaled_object
from test_rbac import without

from lab.cluster.keda import Keda
from trimtab_controller.commands.uninstall import uninstall

GPU = "nvidia.com/gpu"
QUOTA_KEY = f"requests.{GPU}"
GPUS = 6
MODELS = ("chat", "embed")
ORIGINAL = (1, 8)
OWN_MAX = "trimtab/max-without-gpu-pool"


class Pool:
    """A namespace whose quota has six GPUs, and two models with one GPU for each replica.

    An HPA follows CPU use, which is the model's load spread over its pods. A ScaledObject reads the load itself.
    """

    def __init__(self, world, *, keda_model=None):
        self.world = world
        self.keda_model = keda_model
        self.keda = Keda(world.cluster, world.clock, namespace=world.namespace, fetch=self._keda_metrics)
        self._needed = {}
        self.quotas = f"/api/v1/namespaces/{world.namespace}/resourcequotas"
        world.api.post(self.quotas, {"metadata": {"name": "gpus"}, "spec": {"hard": {QUOTA_KEY: str(GPUS)}}})
        eventually(lambda: world.api.get(f"{self.quotas}/gpus")["status"].get("used"))
        self.write_pool(resourceQuota="gpus")
        self.role, self.kubeconfig = self._bind_shipped_role()
        self.set_load(chat=1, embed=1)
        for name in MODELS:
            self._deploy(name)
            self.write_policy(name)
        eventually(lambda: self.ready() == (1, 1))

    def _bind_shipped_role(self):
        world = self.world
        role, binding = yaml.safe_load_all((ROOT / "manifests" / "base" / "role.yaml").read_text())
        rbac = f"/apis/rbac.authorization.k8s.io/v1/namespaces/{world.namespace}"
        world.api.post(f"/api/v1/namespaces/{world.namespace}/serviceaccounts", {"metadata": {"name": "trimtab"}})
        world.api.post(f"{rbac}/roles", role)
        world.api.post(f"{rbac}/rolebindings", binding)
        account = world.cluster.api_for(world.namespace, "trimtab")
        eventually(lambda: account.answers(world.paths.pods))
        return f"{rbac}/roles/trimtab", str(world.cluster.kubeconfig_for(world.namespace, "trimtab"))

    def _deploy(self, name):
        workload = deployment(name, replicas=1)
        workload["spec"]["template"]["spec"]["containers"][0]["resources"]["limits"] = {GPU: "1"}
        self.world.api.post(self.world.paths.deployments, workload)
        self.world.kubectl("apply", body=self.manifest(name))

    def manifest(self, name):
        """Return a model's autoscaler as its owner wrote it. It scales down at once."""
        behavior = {"scaleDown": {"stabilizationWindowSeconds": 0}}
        if name != self.keda_model:
            scaler = hpa(name, *ORIGINAL, cpu=70, memory=None)
            scaler["spec"]["behavior"] = behavior
            return scaler
        metadata = {
            "url": f"http://{name}/metrics",
            "format": "prometheus",
            "valueLocation": "load",
            "targetValue": "1",
        }
        trigger = {"type": "metrics-api", "metadata": metadata}
        advanced = {"horizontalPodAutoscalerConfig": {"behavior": behavior}}
        bounds = {"minReplicaCount": ORIGINAL[0], "maxReplicaCount": ORIGINAL[1]}
        return scaled_object(name, name, triggers=[trigger], pollingInterval=1, advanced=advanced, **bounds)

    def write_pool(self, **spec):
        metadata = {"name": "h100", "namespace": self.world.namespace}
        document = {"apiVersion": "trimtab/v1", "kind": "GpuPool", "metadata": metadata, "spec": spec}
        (self.world.policies / "pool.yaml").write_text(yaml.safe_dump(document))

    def write_policy(self, name, *, mode="enforce", **scaling):
        """Write a policy that names no maxReplicas, so that only joining the pool hands it over."""
        kind = "ScaledObject" if name == self.keda_model else "Deployment"
        scaling = {"gpuPool": "h100", **scaling}
        self.world.policy(name, kind, least=None, most=None, sections={"mode": mode}, **scaling)

    def set_load(self, **replicas_needed):
        """Give each model the load that brings this many replicas just below their CPU target."""
        self._needed |= replicas_needed
        for name, needed in replicas_needed.items():

            def cores(_pod, name=name, needed=needed):
                pods = self.world.cluster.kubelet.ready_pods(self.world.namespace)
                return 0.69 * needed / max(sum(pod.startswith(name) for pod in pods), 1)

            self.world.cluster.metrics.set(self.world.namespace, f"{name}-*", cores)

    def _keda_metrics(self, _url, _params):
        return f"load {self._needed[self.keda_model]}\n"

    def ready(self):
        return tuple(self.world.ready(name) for name in MODELS)

    def autoscaler(self, name):
        paths = self.world.paths
        return self.world.api.get(f"{paths.scaled_objects if name == self.keda_model else paths.hpas}/{name}")

    def bounds(self, name):
        spec = self.autoscaler(name)["spec"]
        names = ("minReplicaCount", "maxReplicaCount") if name == self.keda_model else ("minReplicas", "maxReplicas")
        return tuple(spec[name] for name in names)

    def refusals(self):
        """Return the Events about pods that the quota has refused."""
        return self.world.api.get(self.world.paths.new_events, fieldSelector="reason=FailedCreate")["items"]

    @contextlib.contextmanager
    def controller(self):
        """Run the controller with the shipped Role, and yield a function that ticks until a condition holds."""
        with self.world.daemon(kubeconfig=self.kubeconfig) as daemon:
            self.daemon = daemon
            yield self._tick_until

    def _tick_until(self, condition):
        def step():
            self.keda.reconcile()
            self.world.clock.advance(1)
            self.world.exporter.publish()
            self.daemon.app.store.refresh()
            self.daemon.report = report = self.daemon.app.once(self.daemon.app.store.policies)
            assert not report.bugs
            return condition()

        eventually(step, every_seconds=0.3, describe=lambda: f"{self.ready()} {self.daemon.describe()}")

    def is_divided(self):
        return sum(self.bounds(name)[1] for name in MODELS) <= GPUS


@pytest.fixture
def pool(world, request):
    made = Pool(world, keda_model=getattr(request, "param", None))
    yield made
    made.keda.close()


@pytest.mark.parametrize(
    "pool",
    [pytest.param(None, id="HPA"), pytest.param("embed", id="ScaledObject", marks=pytest.mark.keda)],
    indirect=True,
)
@pytest.mark.usefixtures("hpa_controller")
def test_gpus_follow_the_load_across_a_restart_and_uninstall_restores_the_bounds(pool):
    world = pool.world
    with pool.controller() as tick_until:
        tick_until(pool.is_divided)
        pool.set_load(chat=5, embed=1)
        tick_until(lambda: pool.ready() == (5, 1))
        pool.set_load(chat=3, embed=3)
        tick_until(lambda: pool.ready() == (3, 3))
    world.redis.flushall()  # the successor has only the objects in Kubernetes
    with pool.controller() as tick_until:
        pool.set_load(chat=1, embed=5)
        tick_until(lambda: pool.ready() == (1, 5))
        assert not pool.daemon.report.snapshot.problems
    assert pool.is_divided()
    assert not pool.refusals()

    assert uninstall(world.settings(), world.namespace, queues=False) == 0
    for name in MODELS:
        assert pool.bounds(name) == ORIGINAL
        assert "trimtab" not in json.dumps(pool.autoscaler(name)["metadata"]["annotations"]).replace(
            world.namespace, ""
        )


@pytest.mark.usefixtures("hpa_controller")
def test_a_schedule_of_higher_priority_takes_gpus_from_running_replicas(pool):
    with pool.controller() as tick_until:
        pool.set_load(chat=5)
        tick_until(lambda: pool.ready() == (5, 1))
        all_day = {"name": "launch", "from": "00:00", "to": "24:00", "timezone": "UTC", "minReplicas": 4}
        pool.write_policy("embed", gpuPool={"name": "h100", "priority": 1}, minReplicas=1, schedules=[all_day])
        tick_until(lambda: pool.ready() == (2, 4))


@pytest.mark.usefixtures("hpa_controller")
def test_a_rollout_completes_in_a_full_pool(pool):
    world = pool.world
    with pool.controller() as tick_until:
        pool.set_load(chat=3, embed=3)
        tick_until(lambda: pool.ready() == (3, 3) and pool.is_divided())
        world.kubectl("set", "image", "deployment/chat", "model=next")

        def images():
            pods = world.api.get(world.paths.pods, labelSelector="app=chat")["items"]
            return [pod["spec"]["containers"][0]["image"] for pod in pods]

        tick_until(lambda: images() == ["next"] * 3 and pool.ready() == (3, 3))


@pytest.mark.parametrize("manager", ["helm", "argocd-controller"])
def test_a_maximum_that_a_deployment_resets_is_lowered_again(pool, manager):
    world = pool.world
    with pool.controller() as tick_until:
        tick_until(pool.is_divided)
        for _ in range(3):  # the second reset starts a backoff
            reset = {"spec": {"maxReplicas": ORIGINAL[1]}}
            world.api.merge(f"{world.paths.hpas}/chat", reset, fieldManager=manager)
            tick_until(pool.is_divided)
        tick_until(lambda: True)
        pool.daemon.app.bounds_watch.update(pool.daemon.app.store.policies, pool.daemon.report)
        world.api.merge(f"{world.paths.hpas}/chat", reset, fieldManager=manager)
        eventually(pool.is_divided)  # without a tick
    assert json.loads(pool.autoscaler("chat")["metadata"]["annotations"]["trimtab/original"])["maxReplicas"] == 8


@pytest.mark.parametrize("change", [{"gpuPool": None}, {"mode": "observe"}], ids=["left", "observe"])
def test_a_former_member_gets_its_own_maximum_back_after_a_restart(pool, change):
    with pool.controller() as tick_until:
        tick_until(pool.is_divided)
    pool.write_policy("chat", **change)
    with pool.controller() as tick_until:
        tick_until(lambda: pool.bounds("chat") == ORIGINAL)
        tick_until(lambda: True)
    assert pool.bounds("chat") == ORIGINAL
    assert OWN_MAX not in pool.autoscaler("chat")["metadata"]["annotations"]


@pytest.mark.parametrize("is_created", [False, True], ids=["adopted HPA", "created HPA"])
@pytest.mark.usefixtures("hpa_controller")
def test_removing_a_members_policy_restores_its_maximum(pool, is_created):
    world = pool.world
    if is_created:
        world.kubectl("delete", "hpa", "chat")
        pool.write_policy("chat", minReplicas=1, maxReplicas=ORIGINAL[1])
    with pool.controller() as tick_until:
        tick_until(lambda: world.hpa("chat") and pool.is_divided())
    (world.policies / "chat.yaml").unlink()
    with pool.controller():
        pool.daemon.app.restorer.settle_seconds = 0

        def is_released():
            world.clock.advance(60)
            pool.daemon.app.tick()
            return "trimtab/policy" not in world.hpa("chat")["metadata"].get("annotations", {})

        eventually(is_released)
    assert pool.bounds("chat") == ORIGINAL
    assert OWN_MAX not in world.hpa("chat")["metadata"].get("annotations", {})


@pytest.mark.usefixtures("hpa_controller")
def test_a_broken_pool_releases_no_member_at_startup(pool):
    with pool.controller() as tick_until:
        tick_until(pool.is_divided)
    granted = [pool.bounds(name) for name in MODELS]
    pool.write_pool(gpus="many")
    with pool.controller() as tick_until:
        for _ in range(3):
            tick_until(lambda: True)
    assert [pool.bounds(name) for name in MODELS] == granted


def test_a_role_without_the_quota_rule_is_reported(pool):
    world = pool.world
    role = world.api.get(pool.role)
    world.api.put(pool.role, {**role, "rules": without(role["rules"], "", "resourcequotas", "get")})
    remedy = "add the verb get on resourcequotas to Trimtab's Role"
    with pool.controller() as tick_until:
        tick_until(lambda: any(remedy in problem for problem in pool.daemon.report.snapshot.problems))
        assert all(plan.gpu_pool.gpus is None for plan in pool.daemon.report.plans)
