"""Scale to zero and wake-up on a real control plane."""

import time

import pytest
from acceptance_world import holds, run_command
from support.daemon import Daemon
from support.eventually import eventually
from support.objects import deployment, hpa
from test_restored_hpa import let_go, removes, turn, turns_until

from trimtab.contract import Keys, parse_ranking
from trimtab_common.deadline import Deadline
from trimtab_common.errors import Unreachable
from trimtab_common.kubernetes.client import KubeApi
from trimtab_controller.act.hpa import HpaWriter
from trimtab_controller.act.scale_to_zero import SleepWriter
from trimtab_controller.commands.status import status
from trimtab_controller.model.fence import Fence
from trimtab_controller.model.outcome import Result
from trimtab_controller.model.plan import ScaleWrite

ASLEEP = "trimtab/asleep"
QUIET = (0.1, 0.0, 0.0)
"""(response time, utilisation, requests/s) of servers that nobody uses."""


@pytest.fixture
def lonely(world):
    return without_users(world)


def without_users(world):
    """Two pods that nobody uses, and a policy that lets them sleep."""
    world.policy(least=None, minReplicas=0, idleAfter="1s")
    world.exporter.set(QUIET)
    world.deploy()
    return world


def ranking(world):
    return parse_ranking(world.redis.get(Keys(world.key()).ranking))


def waits(world):
    """Somebody does."""
    world.redis.set(Keys(world.key()).wanted, world.clock.time(), ex=60)


def nobody_waits(world):
    world.redis.delete(Keys(world.key()).wanted)


def marked(world):
    return ASLEEP in world.hpa()["metadata"].get("annotations", {})


def sleeps(world, daemon):
    """Ticks until it does, and no pod is left."""
    daemon.tick_until(lambda _: world.replicas() == 0)
    eventually(lambda: world.ready() == 0)


def test_idle_service_scales_to_zero_and_wakes_on_demand(lonely):
    with lonely.daemon() as daemon:
        sleeps(lonely, daemon)
        assert ranking(lonely).asleep
        assert marked(lonely)
        assert "the next request wakes it" in holds(daemon.tick())
        assert "asleep since" in lonely.output_of(status, watch_seconds=None)
        waits(lonely)
        daemon.tick()
        assert lonely.replicas() == 1
        assert not marked(lonely)
        assert ranking(lonely).asleep, "until a server is ready, waiting is worth it"
        eventually(lambda: lonely.ready() == 1)
        daemon.tick_until(lambda _: ranking(lonely).endpoints)
        assert not ranking(lonely).asleep
    notes = [note for reason, note in lonely.events() if reason == "TrimtabRescaled"]
    assert any("replicas 2 -> 0 (idle for" in note for note in notes), notes
    assert any("replicas 0 -> 1 (a request is waiting for a server" in note for note in notes), notes


@pytest.mark.realtime
def test_wake_up_does_not_wait_for_the_next_tick(realtime_world):
    """Each second the daemon looks who waits, and whether a server is ready: the next tick is far away here."""
    lonely = without_users(realtime_world)
    with Daemon(lonely.folder, *lonely.flags()) as daemon:
        eventually(lambda: lonely.replicas() == 0 and lonely.ready() == 0)
        lonely.policy(least=None, minReplicas=0, idleAfter="1s", sections={"interval": "1h"})
        eventually(lambda: len(daemon.lines("policies loaded")) == 1 and ranking(lonely).asleep)
        waits(lonely)
        eventually(lambda: lonely.ready() == 1)
        eventually(lambda: ranking(lonely).endpoints)


def scaled(*replicas):
    """By `kubectl scale`, one after the other."""

    def by_hand(world):
        for count in replicas:
            world.kubectl("scale", "deployment", "web", f"--replicas={count}")

    return by_hand


def applied(world):
    world.kubectl("apply", "--server-side", "--force-conflicts", body=deployment(replicas=3))
    world.kubectl("apply", "--server-side", "--force-conflicts", body=deployment(replicas=0))


def paused(world):
    world.kubectl("annotate", "hpa", "web", "trimtab/paused=true")


@pytest.mark.parametrize(
    "word",
    [
        pytest.param(scaled(3, 0), id="up and down between two ticks"),
        pytest.param(applied, id="the same by a manifest"),
        pytest.param(paused, id="the HPA is paused"),
    ],
)
@pytest.mark.usefixtures("hpa_controller")
def test_manual_override_keeps_a_service_at_zero_despite_waiting_requests(lonely, word):
    with lonely.daemon() as daemon:
        sleeps(lonely, daemon)
        word(lonely)
        waits(lonely)
        for _ in range(3):
            daemon.tick()
            assert lonely.replicas() == 0
        assert not ranking(lonely).asleep, "clients do not wait in vain"


@pytest.mark.usefixtures("hpa_controller")
def test_a_sync_that_reapplies_the_zero_does_not_prevent_waking(lonely):
    """Argo CD does this with server-side apply when it is told to ignore `/spec/replicas`."""
    with lonely.daemon() as daemon:
        sleeps(lonely, daemon)
        sync = ("apply", "--server-side", "--force-conflicts", "--field-manager=argocd-controller")
        lonely.kubectl(*sync, body=deployment(replicas=0))
        waits(lonely)
        daemon.tick()
        eventually(lambda: lonely.ready() > 0)


def replace_hpa(world):
    """Replace the HPA by its manifest, which drops Trimtab's annotations."""
    world.replace(hpa(least=1))
    assert not marked(world)


def delete_hpa(world):
    world.kubectl("delete", "hpa", "web")


def recreate_deployment(world):
    world.kubectl("delete", "deployment", "web")
    world.kubectl("create", body=deployment(replicas=0))


def replace_both(world):
    world.replace(deployment(replicas=0))
    replace_hpa(world)


def recreate_both(world):
    delete_hpa(world)
    recreate_deployment(world)
    world.kubectl("create", body=hpa(least=1))


def observe(world):
    world.policy(least=None, minReplicas=0, idleAfter="1s", sections={"mode": "observe"})


@pytest.mark.parametrize("redeploy", [replace_both, recreate_both, delete_hpa])
@pytest.mark.usefixtures("hpa_controller")
def test_a_service_that_is_redeployed_while_asleep_wakes_even_after_a_restart(lonely, redeploy):
    with lonely.daemon() as daemon:
        sleeps(lonely, daemon)
    redeploy(lonely)
    with lonely.daemon() as daemon:
        daemon.tick()
        assert lonely.replicas() == 0
        assert ranking(lonely).asleep
        assert lonely.hpa() is None or marked(lonely)
        waits(lonely)
        daemon.tick()
        eventually(lambda: lonely.ready() > 0)


@pytest.mark.usefixtures("hpa_controller")
def test_a_count_that_was_changed_after_a_redeployment_stays_at_zero(lonely):
    with lonely.daemon() as daemon:
        sleeps(lonely, daemon)
        recreate_both(lonely)
        scaled(3, 0)(lonely)
        waits(lonely)
        for _ in range(2):
            daemon.tick()
        assert lonely.replicas() == 0
        assert not ranking(lonely).asleep


def test_a_sleep_that_is_undone_at_once_names_the_tool_and_is_not_repeated(lonely):
    with lonely.daemon() as daemon:
        daemon.tick_until(lambda _: lonely.replicas() == 0)
        lonely.policy(least=None, minReplicas=0, idleAfter="3s")
        sync = ("apply", "--server-side", "--force-conflicts", "--field-manager=argocd-controller")
        lonely.kubectl(*sync, body=deployment(replicas=2))
        for _ in range(4):
            daemon.tick()
            assert lonely.ready() == lonely.replicas() > 0
    notes = [note for reason, note in lonely.events() if reason == "TrimtabHeld"]
    assert any("reverted at once" in note and "by argocd-controller" in note for note in notes), notes


@pytest.mark.parametrize("hpa_is_replaced", [False, True])
def test_switching_to_observe_wakes_the_service_even_after_a_restart(lonely, hpa_is_replaced):
    with lonely.daemon() as daemon:
        sleeps(lonely, daemon)
    observe(lonely)
    if hpa_is_replaced:
        replace_hpa(lonely)
    with lonely.daemon() as daemon:
        turn(daemon)
    eventually(lambda: lonely.ready() > 0)
    assert not marked(lonely)


@pytest.mark.usefixtures("hpa_controller")
def test_manual_zero_stays_at_zero_and_manual_start_stays_awake(lonely):
    scaled(0)(lonely)
    with lonely.daemon() as daemon:
        waits(lonely)
        for _ in range(3):
            assert "it is switched off (0 replicas)" in holds(daemon.tick())
        assert lonely.replicas() == 0
        nobody_waits(lonely)
        scaled(2)(lonely)
        sleeps(lonely, daemon)
        lonely.policy(least=None, minReplicas=0, idleAfter="10m")
        scaled(2)(lonely)
        for _ in range(3):
            daemon.tick()
        assert lonely.replicas() == 2
        assert not marked(lonely)


@pytest.mark.parametrize("write", [1, 2, 3], ids=["marked", "stopped", "started"])
def test_controller_killed_after_any_write_leaves_no_service_stuck_at_zero(lonely, monkeypatch, write):
    """The fourth one takes the mark away, and ends the cycle."""
    with lonely.daemon() as daemon:
        daemon.tick_until(lambda _: lonely.hpa() is not None)
    made, whole = [], KubeApi._call

    def until_killed(self, method, path, **options):
        if method == "PATCH" and "dryRun" not in (options.get("query") or {}):
            made.append(path)
            if len(made) == write:
                whole(self, method, path, **options)
            if len(made) >= write:
                raise Unreachable("Kubernetes", "this process is dead")
        return whole(self, method, path, **options)

    with monkeypatch.context() as dying, lonely.daemon() as daemon:
        dying.setattr(KubeApi, "_call", until_killed)
        daemon.tick_until(lambda _: len(made) >= min(write, 2))
        waits(lonely)
        daemon.tick_until(lambda _: len(made) >= write)
    waits(lonely)
    with lonely.daemon() as daemon:
        daemon.tick_until(lambda _: lonely.replicas() > 0 and not marked(lonely) and ranking(lonely).endpoints)


@pytest.mark.usefixtures("hpa_controller")
def test_removing_the_policy_wakes_a_sleeping_service(lonely):
    lonely.policy("other", least=(1, 2), most=(3, 4))
    with lonely.daemon() as daemon:
        sleeps(lonely, daemon)
        removes(lonely)
        turns_until(daemon, lambda: let_go(lonely))
    assert lonely.replicas() > 0
    assert not marked(lonely)


@pytest.mark.parametrize("hpa_is_replaced", [False, True])
@pytest.mark.usefixtures("hpa_controller")
def test_uninstall_wakes_a_sleeping_service(lonely, hpa_is_replaced):
    with lonely.daemon() as daemon:
        sleeps(lonely, daemon)
        daemon.app.last_good.write(daemon.app.store)
    if hpa_is_replaced:
        replace_hpa(lonely)
    flags = [flag for flag in lonely.flags() if not flag.startswith("--policies")]
    done = run_command("uninstall", lonely.namespace, *flags)
    assert (done.returncode, done.stderr) == (0, "")
    assert "woken with" in done.stdout
    assert lonely.replicas() > 0


GROUP, PLURAL = "example.com", "modelservers"


def defined(cluster):
    """A kind of somebody else's, as Argo Rollouts and LeaderWorkerSets are."""
    paths = {"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas"}
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    version = {"name": "v1", "served": True, "storage": True, "schema": schema, "subresources": {"scale": paths}}
    names = {"plural": PLURAL, "singular": "modelserver", "kind": "ModelServer"}
    spec = {"group": GROUP, "scope": "Namespaced", "names": names, "versions": [version]}
    body = {"metadata": {"name": f"{PLURAL}.{GROUP}"}, "spec": spec}
    cluster.api().post("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", body)
    eventually(lambda: cluster.api().answers(f"/apis/{GROUP}/v1"))


def test_anything_with_a_scale_subresource_sleeps_and_wakes(world):
    defined(world.cluster)
    api, path = world.api, f"/apis/{GROUP}/v1/namespaces/{world.namespace}/{PLURAL}"
    kind = {"apiVersion": f"{GROUP}/v1", "kind": "ModelServer"}
    eventually(lambda: api.post(path, {**kind, "metadata": {"name": "web"}, "spec": {"replicas": 2}}))
    body = hpa()
    body["spec"]["scaleTargetRef"] = {**kind, "name": "web"}
    body["metadata"]["annotations"] = {"trimtab/policy": world.key()}
    world.kubectl("apply", body=body)
    kube, fence = KubeApi.connect(world.settings()), Fence(1, lambda: True)
    writer = SleepWriter(kube, HpaWriter(kube))

    def scale(before, after):
        write = ScaleWrite(world.namespace, "web", before, after, "")
        written = writer.write(write, at=time.time(), fence=fence, deadline=Deadline.after(60.0))
        return written.result, api.get(f"{path}/web")["spec"]["replicas"], marked(world)

    assert scale(2, 0) == (Result.DONE, 0, True)
    assert scale(0, 3) == (Result.DONE, 3, False)
    kube.close()
