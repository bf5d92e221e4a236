"""The recipes of docs/gitops.md, run from the page's own snippets and judged by the replicas that keep running.

Each test runs its tools side by side, on one workload each, which is named after the tool.
"""

import copy
import json
import shlex
from concurrent.futures import ThreadPoolExecutor

import pytest
import yaml
from acceptance_world import History
from support.eventually import eventually
from support.objects import deployment
from support.pages import ROOT, commands

from lab.cluster.gitops import ArgoCd, DeployError, Flux, Helm, Kubectl
from lab.cluster.keda import Keda
from lab.manual import BLOCK

PAGE = "docs/gitops.md"
PAUSE_PAGE = "docs/hpa.md"
PEAK = 3
ALWAYS_OPEN = {"name": "peak", "from": "00:00", "to": "24:00", "timezone": "UTC", "minReplicas": PEAK}
IDLE_CORES = 0.01
"""So little CPU that the HPA keeps only its minimum."""

CLIENT_SIDE = ("kubectl", "helm3", "argo")
SERVER_SIDE = ("kubectl-ssa", "helm4", "argo-ssa", "flux")
GITOPS = ("argo", "argo-ssa", "flux")
ALL_TOOLS = (*CLIENT_SIDE, *SERVER_SIDE)


def snippet(marker):
    """Return the page's first YAML block that contains the marker."""
    blocks = BLOCK.findall((ROOT / PAGE).read_text())
    return yaml.safe_load(next(text for language, text in blocks if language == "yaml" and marker in text))


def ignore_rules(*more_hpa_paths):
    """Return the keyword arguments of ArgoCd and of Flux for the page's ignore rules."""
    application = snippet("ignoreDifferences:")["spec"]
    argo = {rule["kind"]: rule["jsonPointers"] for rule in application["ignoreDifferences"]}
    flux = {rule["target"]["kind"]: rule["paths"] for rule in snippet("ignore:")["spec"]["ignore"]}
    for rules in (argo, flux):
        rules["HorizontalPodAutoscaler"] += more_hpa_paths
    respects = "RespectIgnoreDifferences=true" in application["syncPolicy"]["syncOptions"]
    return {"ignore": argo, "respect_ignore": respects}, {"ignore": flux}


class Site:
    """A namespace in which each tool deploys a workload and its autoscaler."""

    def __init__(self, world, helm_program):
        self.world = world
        self._helm_program = helm_program
        self.tools = {}
        self.kind = "HorizontalPodAutoscaler"
        self._cpu_percent = 1
        world.cluster.metrics.set(world.namespace, "*", IDLE_CORES, 2**20)

    def use(self, names, rules=({}, {})):
        """Choose the tools, and the ignore rules of Argo CD and Flux."""
        place = (self.world.cluster, self.world.namespace)
        argo, flux = rules
        tools = {
            "kubectl": Kubectl(*place),
            "kubectl-ssa": Kubectl(*place, "--server-side"),
            "helm3": Helm.client_side(*place, self._helm_program, self.world.folder / "helm3"),
            "helm4": Helm(*place, self._helm_program, self.world.folder / "helm4"),
            "argo": ArgoCd(*place, **argo),
            "argo-ssa": ArgoCd(*place, server_side=True, **argo),
            "flux": Flux(*place, **flux),
        }
        self.tools = {name: tools[name] for name in names}

    def manifests(self, name, **changes):
        """Return a Deployment without `replicas` and the page's autoscaler. A change to None removes the field."""
        workload = deployment(name)
        del workload["spec"]["replicas"]
        scaler = snippet(f"kind: {self.kind}\nmetadata")
        scaler["metadata"]["name"] = name
        scaler["spec"]["scaleTargetRef"]["name"] = name
        scaler["spec"] = {field: value for field, value in (scaler["spec"] | changes).items() if value is not None}
        return [workload, scaler]

    def deploy(self, names=None, **changes):
        """Deploy with the named tools, by default with all."""
        with ThreadPoolExecutor() as pool:
            jobs = [pool.submit(self.tools[n].deploy, self.manifests(n, **changes)) for n in names or self.tools]
        for job in jobs:
            job.result()

    def run(self, marker, name):
        """Run the page's command that contains the marker, on one workload."""
        (command,) = [command for page in (PAGE, PAUSE_PAGE) for command in commands(page) if marker in command]
        self.run_command(command, name)

    def run_command(self, command, name):
        """Run a page's kubectl command on one workload."""
        local = {"llm": name, "models": self.world.namespace, "deployment.yaml": str(self.world.folder / "new.yaml")}
        _kubectl, *arguments = shlex.split(command, comments=True)
        self.world.cluster.kubectl(*(local.get(word, word) for word in arguments))

    def write_policies(self, **changes):
        """Write the page's policy for each workload, with a schedule that needs `PEAK` replicas."""
        for name in self.tools:
            scaling = snippet("scaling:")["scaling"] | {"schedules": [ALWAYS_OPEN]} | changes
            kind = "ScaledObject" if self.kind == "ScaledObject" else "Deployment"
            scaling["scaleTargetRef"] = {"kind": kind, "name": name}
            self.world.policy(name, least=None, most=None, **scaling)

    def hand_over(self, names):
        """Run the page's hand-over on the autoscalers of those tools that are in use."""
        word = "scaledobject" if self.kind == "ScaledObject" else "hpa"
        for name in self.tools.keys() & names:
            self.run(f"{word} llm -n models --overwrite trimtab/policy=adopt", name)

    def hpa_specs(self):
        """Return the spec of each workload's HPA, which KEDA may have made."""
        specs = [item["spec"] for item in self.world.api.get(self.world.paths.hpas)["items"]]
        return {spec["scaleTargetRef"]["name"]: spec for spec in specs}

    def bounds(self):
        return {name: (spec["minReplicas"], spec["maxReplicas"]) for name, spec in self.hpa_specs().items()}

    def pods(self):
        """Return the names of each workload's ready pods."""
        pods = {name: set() for name in self.tools}
        for pod in self.world.cluster.kubelet.ready_pods(self.world.namespace):
            pods[pod.rsplit("-", 2)[0]].add(pod)
        return pods

    def each(self, value):
        return dict.fromkeys(self.tools, value)

    def raise_to_peak(self, daemon, after_tick=lambda: None):
        """Tick until each workload runs `PEAK` replicas because of its minimum; return the pods."""

        def is_at_peak(_):
            after_tick()
            return {name: low for name, (low, _) in self.bounds().items()} == self.each(PEAK)

        daemon.tick_until(is_at_peak)
        eventually(lambda: {name: len(pods) for name, pods in self.pods().items()} == self.each(PEAK))
        return self.pods()

    def await_hpa_sync(self):
        """Wait until every HPA has acted on its current spec, which shows when it reports a new CPU value."""
        self._cpu_percent += 1
        self.world.cluster.metrics.set(self.world.namespace, "*", self._cpu_percent / 100, 2**20)

        def reported():
            statuses = [item["status"] for item in self.world.api.get(self.world.paths.hpas)["items"]]
            metrics = [(status.get("currentMetrics") or [{}])[0] for status in statuses]
            return {metric.get("resource", {}).get("current", {}).get("averageUtilization") for metric in metrics}

        eventually(lambda: reported() == {self._cpu_percent})

    def assert_still_running(self, pods):
        assert {name: self.world.replicas(name) for name in self.tools} == self.each(PEAK)
        assert self.pods() == pods


@pytest.fixture
def site(world, helm_program):
    return Site(world, helm_program)


def steer(site, hand_over=GITOPS, **policy):
    """Hand the autoscalers over, let Trimtab raise them to the peak, and stop it so that it can repair nothing."""
    site.hand_over(hand_over)
    site.write_policies(**policy)
    with site.world.daemon() as daemon:
        return site.raise_to_peak(daemon)


@pytest.mark.usefixtures("hpa_controller")
def test_deployments_and_rollbacks_of_the_recommended_hpa_stop_no_replica(site):
    site.use(ALL_TOOLS)
    site.deploy()
    pods = steer(site, hand_over=["argo"])

    site.deploy(maxReplicas=12)
    assert site.bounds() == site.each((PEAK, 12))
    for name in ("argo", "argo-ssa"):
        assert not site.tools[name].self_heal(site.manifests(name, maxReplicas=12))
    for name in ("helm3", "helm4"):
        site.tools[name].rollback()
        assert site.bounds()[name] == (PEAK, 10)
    site.await_hpa_sync()
    site.assert_still_running(pods)

    site.write_policies(schedules=[ALWAYS_OPEN | {"minReplicas": PEAK + 1}])
    with site.world.daemon() as daemon:  # it still steers after the maximum has changed in Git
        daemon.tick_until(lambda _: {low for low, _ in site.bounds().values()} == {PEAK + 1})


@pytest.mark.usefixtures("hpa_controller")
def test_removing_min_replicas_resets_it_only_client_side_and_stops_no_replica(site):
    site.use(ALL_TOOLS)
    site.deploy(minReplicas=2)
    site.hand_over(GITOPS)
    site.write_policies()
    with site.world.daemon() as daemon:
        pods = site.raise_to_peak(daemon)
        with History(site.world.cluster, site.world.paths.hpas) as history:
            site.deploy(**snippet("selectPolicy")["spec"])
            site.await_hpa_sync()
            reset = {hpa["metadata"]["name"] for _, hpa in history.states() if hpa["spec"]["minReplicas"] == 1}
        assert reset == set(CLIENT_SIDE)
        site.raise_to_peak(daemon)
    site.assert_still_running(pods)


@pytest.mark.usefixtures("hpa_controller")
def test_helm_4_needs_force_conflicts_to_roll_back_to_min_replicas_and_then_resets_it(site):
    site.use(["helm4"])
    site.deploy(minReplicas=2)
    pods = steer(site)
    site.deploy()
    with pytest.raises(DeployError, match=r"conflict.*minReplicas"):
        site.tools["helm4"].rollback()
    site.tools["helm4"].rollback("1", "--force-conflicts")
    assert site.bounds() == {"helm4": (2, 10)}
    site.await_hpa_sync()
    site.assert_still_running(pods)  # Trimtab is not running, but its scale-down hold is still there


@pytest.mark.usefixtures("hpa_controller")
def test_ignored_bounds_and_metrics_survive_a_sync(site):
    site.use(GITOPS, ignore_rules("/spec/maxReplicas", "/spec/metrics"))
    site.deploy(minReplicas=2, maxReplicas=2)
    pods = steer(site, maxReplicas=8, cpu={"target": 50})
    steered = site.hpa_specs()
    assert {spec["metrics"][0]["resource"]["target"]["averageUtilization"] for spec in steered.values()} != {70}

    behavior = {"scaleUp": {"stabilizationWindowSeconds": 30}}  # a change in Git, so that Flux applies too
    site.deploy(minReplicas=2, maxReplicas=2, behavior=behavior)
    site.await_hpa_sync()
    for name, spec in site.hpa_specs().items():
        steered[name]["behavior"]["scaleUp"]["stabilizationWindowSeconds"] = 30  # beside the scale-down hold
        assert spec == steered[name]
    site.assert_still_running(pods)


@pytest.mark.usefixtures("hpa_controller")
def test_argo_cd_resets_an_ignored_minimum_without_respect_ignore_differences(site):
    argo, flux = ignore_rules()
    site.use(["argo"], (argo | {"respect_ignore": False}, flux))
    site.deploy(minReplicas=2)
    steer(site)
    assert not site.tools["argo"].self_heal(site.manifests("argo", minReplicas=2))
    site.deploy(minReplicas=2)
    assert site.bounds() == {"argo": (2, 10)}


def idle_keda(world):
    """Return a KEDA stand-in whose triggers all read 0."""
    answer = {"status": "success", "data": {"resultType": "vector", "result": [{"metric": {}, "value": [0, "0"]}]}}
    return Keda(world.cluster, world.clock, namespace=world.namespace, fetch=lambda *_: json.dumps(answer))


@pytest.mark.usefixtures("hpa_controller")
@pytest.mark.keda
@pytest.mark.release
def test_deployments_of_the_recommended_scaled_object_stop_no_replica(site):
    site.kind = "ScaledObject"
    site.use(ALL_TOOLS, ignore_rules())
    cannot_ignore = [name for name in ALL_TOOLS if name not in GITOPS]
    site.deploy(GITOPS)
    site.deploy(cannot_ignore, minReplicaCount=None)
    for name in cannot_ignore:
        site.run("patch scaledobject", name)
    site.hand_over(GITOPS)
    site.write_policies()
    with idle_keda(site.world) as keda:
        keda.reconcile()
        with site.world.daemon() as daemon:
            pods = site.raise_to_peak(daemon, after_tick=keda.reconcile)

        site.deploy(GITOPS, maxReplicaCount=12)
        site.deploy(cannot_ignore, minReplicaCount=None, maxReplicaCount=12)
        site.world.clock.advance(600)  # past KEDA's cooldown
        keda.reconcile()
        assert site.bounds() == site.each((PEAK, 12))
        site.assert_still_running(pods)


@pytest.mark.usefixtures("hpa_controller")
@pytest.mark.keda
def test_a_scaled_object_that_only_omits_its_minimum_scales_to_zero_despite_the_policy(site):
    site.kind = "ScaledObject"
    site.use(["kubectl"])
    site.deploy(minReplicaCount=None)
    site.write_policies()
    with idle_keda(site.world) as keda, site.world.daemon() as daemon:
        for _ in range(5):
            keda.reconcile()
            daemon.tick()
        assert site.world.replicas("kubectl") == 0


@pytest.mark.usefixtures("hpa_controller")
@pytest.mark.release
def test_the_documented_takeover_pins_the_replicas_below_the_need_until_it_is_handed_back(site):
    pause, pin, unpin, resume = (each for each in commands("docs/troubleshooting.md", "Take over") if " hpa " in each)
    need = 6
    site.use(["kubectl", "argo", "flux"])
    site.deploy()
    site.hand_over(GITOPS)
    site.write_policies(schedules=[ALWAYS_OPEN | {"minReplicas": need}])
    with site.world.daemon() as daemon:
        daemon.tick_until(lambda _: site.bounds() == site.each((need, 10)))
        for name in site.tools:
            site.run_command(pause, name)
            site.run_command(pin, name)
        for _ in range(3):
            daemon.tick()
        assert site.bounds() == site.each((4, 4))
        eventually(lambda: {site.world.replicas(name) for name in site.tools} == {4})

        for name in site.tools:
            site.run_command(unpin, name)
            site.run_command(resume, name)
        daemon.tick_until(lambda _: site.bounds() == site.each((need, 10)))
        site.write_policies()
        # Unlike a rise, a decrease shows that no conflict is left.
        daemon.tick_until(lambda _: all(low < need for low, _ in site.bounds().values()))


def test_flux_keeps_the_documented_pause_and_removes_a_plain_one(site):
    def is_paused():
        return "trimtab/paused" in site.world.hpa("flux")["metadata"].get("annotations", {})

    site.use(["flux"])
    site.deploy()
    site.world.kubectl("annotate", "hpa", "flux", "trimtab/paused=true")
    site.deploy()
    assert not is_paused()
    site.run("trimtab/paused=true", "flux")
    site.deploy(maxReplicas=12)
    assert is_paused()
    site.run("trimtab/paused-", "flux")
    assert not is_paused()


@pytest.mark.parametrize(("records_first", "replicas"), [(True, PEAK), (False, 1)])
def test_removing_replicas_from_a_deployment_resets_them_unless_recorded_first(site, records_first, replicas):
    site.use(["kubectl"])
    old = deployment("kubectl", PEAK)
    new = copy.deepcopy(old)
    del new["spec"]["replicas"]
    site.tools["kubectl"].deploy([old])
    if records_first:
        (site.world.folder / "new.yaml").write_text(json.dumps(new))
        site.run("set-last-applied", "kubectl")
    site.tools["kubectl"].deploy([new])
    assert site.world.replicas("kubectl") == replicas
