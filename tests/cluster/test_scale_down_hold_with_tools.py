"""While the fleet stands at a raised minimum, a deployment that resets the minimum stops no pod.

No controller runs during a deployment, and the HPA syncs before the minimum is restored. So the HPA always wins the
race, as it usually does since Kubernetes 1.37.
"""

import contextlib
import json
import re
from dataclasses import replace
from unittest.mock import Mock

import pytest
from acceptance_world import IDLE, QUIET, History, run_command
from support.eventually import eventually
from support.objects import hpa, managers, scaled_object
from test_advice_under_load import edit_policies
from test_exact_restore import read
from test_gitops_recipes import ALL_TOOLS, ALWAYS_OPEN, IDLE_CORES, PEAK, Site, idle_keda
from test_restored_hpa import removes, turns_until

from lab.cluster.gitops import Helm, Kubectl
from trimtab_controller.commands.plan import plan
from trimtab_controller.commands.status import status
from trimtab_controller.hpa_documents.parse import SCALE_DOWN_HOLD

pytestmark = pytest.mark.usefixtures("hpa_controller")

AT_ONCE = {"scaleDown": {"stabilizationWindowSeconds": 0}}
DAY_SECONDS = 86_400
STEADY_TICK_SECONDS = 900
WRITE_VERBS = ("apply", "merge", "patch_json")


def is_disabled(spec):
    return spec.get("behavior", {}).get("scaleDown", {}).get("selectPolicy") == "Disabled"


def held(site):
    return {name for name, spec in site.hpa_specs().items() if is_disabled(spec)}


def start(world, helm_program, tools, kind="HorizontalPodAutoscaler", **fields):
    """Deploy an autoscaler with each tool, and write policies that need `PEAK` replicas."""
    site = Site(world, helm_program)
    site.kind = kind
    site.use(tools)
    forcing = {
        "kubectl-ssa": Kubectl(world.cluster, world.namespace, "--server-side", "--force-conflicts"),
        "helm4": Helm(world.cluster, world.namespace, helm_program, world.folder / "helm4", "--force-conflicts"),
    }
    site.tools |= {name: tool for name, tool in forcing.items() if name in tools}
    site.deploy(**fields)
    site.hand_over(["argo", "argo-ssa", "flux"])
    site.write_policies()
    return site


def named_by(command, world, capsys, **options):
    """Return the autoscalers whose manifest a command warns about."""
    world.output_of(command, **options)
    warnings = [line for line in capsys.readouterr().err.splitlines() if "states minReplicas" in line]
    return {name for line in warnings for name in re.findall(rf"{world.namespace}/([\w-]+)", line)}


def test_no_tool_stops_a_pod_by_resetting_the_minimum(world, helm_program, capsys):
    site = start(world, helm_program, ALL_TOOLS, minReplicas=1)
    with world.daemon() as daemon:
        pods = site.raise_to_peak(daemon)
        daemon.tick_until(lambda _: held(site) == set(ALL_TOOLS))
    assert all("TrimtabProtected" in dict(world.events(name)) for name in ALL_TOOLS)
    known_to_state = set(ALL_TOOLS) - {"helm3"}  # whose 1 looks like the default
    assert named_by(plan, world, capsys) == named_by(status, world, capsys, watch_seconds=None) == known_to_state

    for fields in ({}, {"behavior": AT_ONCE}):  # the second deployment would stop pods without any delay
        site.deploy(minReplicas=1, **fields)
        assert site.bounds() == site.each((1, 10))
        site.await_hpa_sync()
        site.assert_still_running(pods)
        with world.daemon() as daemon:
            site.raise_to_peak(daemon)
        assert held(site) == set(ALL_TOOLS)

    edit_policies(site, lambda spec: spec.update(mode="observe"))
    with world.daemon() as daemon:
        daemon.tick_until(lambda _: not held(site))
    assert {spec["behavior"]["scaleDown"]["stabilizationWindowSeconds"] for spec in site.hpa_specs().values()} == {0}
    site.deploy(minReplicas=1, behavior=AT_ONCE)
    eventually(lambda: {world.replicas(name) for name in ALL_TOOLS} == {1})  # the loss that the hold has prevented


def test_the_hold_ends_once_the_manifest_is_known_to_omit_the_minimum(world, helm_program):
    site = start(world, helm_program, ["kubectl", "kubectl-ssa"], minReplicas=2)
    with world.daemon() as daemon:
        pods = site.raise_to_peak(daemon)
        daemon.tick_until(lambda _: held(site) == set(site.tools))
        maximums = iter(range(11, 1000))

        def is_released_after_a_deployment(_):  # Kubernetes records the time of an apply in whole seconds
            site.deploy(maxReplicas=next(maximums))
            return not held(site)

        daemon.tick_until(is_released_after_a_deployment)
    assert not any("behavior" in spec for spec in site.hpa_specs().values())
    site.await_hpa_sync()
    site.assert_still_running(pods)


@pytest.mark.keda
def test_a_deployment_of_a_scaled_object_stops_no_pod(world, helm_program):
    site = start(world, helm_program, ["kubectl", "kubectl-ssa", "helm4"], "ScaledObject", minReplicaCount=1)

    def is_limited_by(reason):
        statuses = [item["status"] for item in world.api.get(world.paths.hpas)["items"]]
        return all(reason in {each["reason"] for each in status.get("conditions", ())} for status in statuses)

    with idle_keda(world) as keda:
        keda.reconcile()
        with world.daemon() as daemon:
            pods = site.raise_to_peak(daemon, after_tick=keda.reconcile)
            keda.reconcile()
            assert held(site) == set(site.tools)
        site.deploy(minReplicaCount=1)
        keda.reconcile()
        eventually(lambda: is_limited_by("ScaleDownLimit"))
        site.assert_still_running(pods)

        edit_policies(site, lambda spec: spec.update(mode="observe"))
        with world.daemon() as daemon:
            daemon.tick()
        keda.reconcile()
        eventually(lambda: {world.replicas(name) for name in site.tools} == {1})


@pytest.fixture
def at_peak(world):
    """A daemon that has raised and held the minimum of an HPA whose metrics want a single replica."""
    world.cluster.metrics.set(world.namespace, "*", IDLE_CORES, 2**20)
    world.exporter.set(QUIET)
    world.deploy(replicas=1)
    world.kubectl("apply", body=hpa(least=1, memory=None))
    world.policy(least=(1, 6), most=None, schedules=[ALWAYS_OPEN])
    with world.daemon() as daemon:
        daemon.tick_until(lambda _: world.ready() == PEAK and is_disabled(world.hpa()["spec"]))
        yield daemon


def test_a_day_of_steady_load_causes_no_write(world, at_peak, monkeypatch):
    app = at_peak.app
    observe, last_scrape = app.loop.observer.observe, world.clock.time()

    def observe_the_same_load(policies, at, deadline):  # Prometheus accepts no samples from the future
        snapshot = observe(policies, last_scrape, deadline)
        services = {key: replace(service, at=at) for key, service in snapshot.services.items()}
        return replace(snapshot, at=at, services=services)

    monkeypatch.setattr(type(app.loop.observer), "observe", staticmethod(observe_the_same_load))
    writes = [Mock(wraps=getattr(app.kube, verb)) for verb in WRITE_VERBS]
    for verb, write in zip(WRITE_VERBS, writes, strict=True):
        monkeypatch.setattr(app.kube, verb, write)
    for _ in range(DAY_SECONDS // STEADY_TICK_SECONDS):
        world.clock.advance(STEADY_TICK_SECONDS)
        (decision,) = app.once(app.store.policies).plans
        assert not decision.level.missing
    assert [call for write in writes for call in write.call_args_list] == []
    assert is_disabled(world.hpa()["spec"])


def test_the_write_that_lowers_the_minimum_removes_the_whole_behavior(world, at_peak):
    world.exporter.set(IDLE)
    world.policy(least=(1, 6), most=None)
    with History(world.cluster, world.paths.hpas) as history:
        at_peak.tick_until(lambda _: world.bounds()[0] < PEAK)
        lowered = next(state for _, state in history.states() if state["spec"]["minReplicas"] < PEAK)
    assert "behavior" not in lowered["spec"]
    assert SCALE_DOWN_HOLD not in lowered["metadata"]["annotations"]
    eventually(lambda: world.replicas() == lowered["spec"]["minReplicas"])  # without another tick


def test_a_fleet_that_the_cpu_target_has_raised_shrinks_without_another_tick(world, at_peak):
    world.cluster.metrics.set(world.namespace, "*", 1.0, 2**20)
    eventually(lambda: world.replicas() > PEAK)
    world.cluster.metrics.set(world.namespace, "*", 0.7, 2**20)
    eventually(lambda: world.hpa()["status"]["desiredReplicas"] == world.ready() > PEAK)
    at_peak.tick()
    assert "behavior" not in world.hpa()["spec"]
    world.cluster.metrics.set(world.namespace, "*", IDLE_CORES, 2**20)
    eventually(lambda: world.replicas() == world.bounds()[0])
    at_peak.tick_until(lambda _: is_disabled(world.hpa()["spec"]))


@pytest.mark.parametrize("value", ["Max", "Disabled"])
def test_a_select_policy_that_the_manifest_gains_stays(world, at_peak, value):
    manifest = hpa(least=1, memory=None)
    manifest["spec"]["behavior"] = {"scaleDown": {"selectPolicy": value}}
    world.kubectl("apply", body=manifest)
    at_peak.tick_until(lambda _: world.bounds()[0] == PEAK)
    world.exporter.set(IDLE)
    world.policy(least=(1, 6), most=None)
    at_peak.tick_until(lambda _: world.bounds()[0] < PEAK)
    assert world.hpa()["spec"]["behavior"]["scaleDown"]["selectPolicy"] == value
    assert SCALE_DOWN_HOLD not in world.hpa()["metadata"]["annotations"]


def with_behavior(body, behavior):
    if body["kind"] == "ScaledObject":
        body["spec"]["advanced"] = {"horizontalPodAutoscalerConfig": {"behavior": behavior}}
    else:
        body["spec"]["behavior"] = behavior
    return body


@pytest.fixture
def stack():
    """Closes what a test enters."""
    with contextlib.ExitStack() as entered:
        yield entered


def keda_case(body, release, name):
    return pytest.param(body, release, id=f"ScaledObject, {name}", marks=pytest.mark.keda)


@pytest.mark.parametrize(
    ("body", "release"),
    [
        pytest.param(hpa(), "observe", id="observe"),
        pytest.param(hpa(), "removal", id="removal"),
        pytest.param(hpa(), "uninstall", id="uninstall"),
        pytest.param(with_behavior(hpa(), AT_ONCE), "removal", id="its own window, removal"),
        pytest.param(with_behavior(hpa(), AT_ONCE), "lowering", id="its own window, lowering"),
        keda_case(scaled_object(minReplicaCount=2), "observe", "observe"),
        keda_case(scaled_object(minReplicaCount=2), "lowering", "lowering"),
        keda_case(with_behavior(scaled_object(minReplicaCount=2), AT_ONCE), "uninstall", "its own window, uninstall"),
    ],
)
def test_the_behavior_is_as_before_once_the_hold_has_ended(world, stack, body, release):
    def spec():
        return {field: value for field, value in read(world, body)["spec"].items() if not field.startswith("minRep")}

    world.deploy()
    world.kubectl("apply", body=body)
    is_keda = body["kind"] == "ScaledObject"
    if is_keda:
        stack.enter_context(idle_keda(world)).reconcile()
    eventually(lambda: world.hpa("keda-hpa-web" if is_keda else "web")["status"].get("currentReplicas"))
    before = spec()
    target = {"kind": "ScaledObject" if is_keda else "Deployment", "name": "web"}
    world.policy("other")
    world.policy(least=(PEAK, PEAK), most=None, scaleTargetRef=target)
    with world.daemon() as daemon:
        daemon.tick_until(lambda _: "Disabled" in json.dumps(spec()))
        if release == "removal":
            removes(world)
        elif release == "observe":
            world.policy(least=(PEAK, PEAK), most=None, scaleTargetRef=target, sections={"mode": "observe"})
        elif release == "lowering":
            world.policy(least=(2, 2), most=None, scaleTargetRef=target)
        if release != "uninstall":
            turns_until(daemon, lambda: "Disabled" not in json.dumps(spec()))
    if release == "uninstall":
        flags = [flag for flag in world.flags() if not flag.startswith("--policies")]
        assert run_command("uninstall", world.namespace, "--keep-bounds", *flags).returncode == 0
    assert spec() == before
    if release in {"removal", "uninstall"}:
        released = read(world, body)
        assert not [name for name in released["metadata"]["annotations"] if name.startswith("trimtab/")]
        assert "trimtab" not in {manager for manager, _ in managers(released)}
