"""When a policy is removed, its HPA is restored to its original spec in one write and released."""

import json

import pytest
from acceptance_world import BUSY, History, repeat_until
from support.eventually import PATIENCE_SECONDS, eventually
from support.objects import hpa, managers

from trimtab.contract import Keys
from trimtab_common.deadline import Deadline

pytestmark = pytest.mark.usefixtures("hpa_controller")  # an HPA is released only if its status shows replicas

MARKS = {"trimtab/policy", "trimtab/original", "trimtab/installation"}


def turn(daemon):
    """One turn of the daemon's clockwork, in which a policy that is gone counts as gone at once."""
    app = daemon.app
    app.store.refresh()
    app.restorer.settle_seconds = 0.0
    app.restorer.changed(app.store.policies, app.store.current.stopped())
    report = daemon.tick()
    app.restorer.tick(app.loop.leader.fence(), Deadline.after(PATIENCE_SECONDS, app.clock))
    return report


def turns_until(daemon, condition):
    def once():
        turn(daemon)
        return condition()

    repeat_until(once, lambda: daemon.decisions()[-2000:])


def let_go(world, name="web"):
    live = world.hpa(name)
    return not MARKS & set(live["metadata"].get("annotations") or {}) and "trimtab" not in {
        m for m, _ in managers(live)
    }


@pytest.fixture
def steered(world):
    """Two services; the daemon raises the bounds of one that was found with 3 to 6."""
    world.policy("other", least=(1, 2), most=(3, 4))
    world.policy(least=(2, 8), most=(6, 20), cpu={"target": 60})
    world.deploy(replicas=3)
    body = hpa(least=3, most=6)
    body["metadata"]["annotations"] = {"example.com/team": "vision"}
    world.kubectl("apply", body=body)
    world.cluster.metrics.set(world.namespace, "*", 0.5, 0.5 * 2**30)  # by itself the HPA wants no more than it has
    return world


def removes(world, name="web"):
    (world.policies / f"{name}.yaml").unlink()


def test_hpa_is_restored_in_one_write_without_stopping_pods(steered):
    world = steered
    with world.daemon() as daemon, History(world.cluster, world.paths.hpas, world.paths.deployments) as history:
        world.backlog(9)
        turns_until(daemon, lambda: world.bounds()[0] >= 8 and world.ready() >= 8)
        stood = world.bounds()
        removes(world)
        turns_until(daemon, lambda: let_go(world))
        now = world.bounds()
        eventually(lambda: world.ready() <= 4)  # by the HPA's own metrics
        states = history.states()
    assert now == (3, 8), "maxReplicas 6 would stop two pods at once"
    hpas = [o["spec"] for _, o in states if o["kind"] == "HorizontalPodAutoscaler" and o["metadata"]["name"] == "web"]
    seen = [(spec["minReplicas"], spec["maxReplicas"]) for spec in hpas]
    since = len(seen) - 1 - seen[::-1].index(stood)
    assert set(seen[since:]) == {stood, now}, seen
    live = world.hpa()
    targets = {m["resource"]["name"]: m["resource"]["target"]["averageUtilization"] for m in live["spec"]["metrics"]}
    assert targets == {"cpu": 70, "memory": 80}
    assert live["metadata"]["annotations"]["example.com/team"] == "vision"
    (note,) = [note for reason, note in world.events() if reason == "TrimtabReleased"]
    assert f"policy {world.key()} is gone; back to min 3, max 8" in note
    assert "maxReplicas is not yet 6 as it was" in note
    # The owner's own apply is refused by no manager now.
    world.kubectl("apply", "--server-side", body=hpa(least=4, most=9))
    assert world.bounds() == (4, 9)


def test_broken_file_or_empty_folder_does_not_release_the_hpa(steered):
    world = steered
    with world.daemon() as daemon:
        world.backlog(9)
        turns_until(daemon, lambda: world.bounds()[0] >= 5)
        saved = {path: path.read_text() for path in world.policies.iterdir()}
        (world.policies / "web.yaml").write_text("kind: nonsense\n")
        for _ in range(4):
            turn(daemon)
        for path in saved:
            path.unlink()
        for _ in range(4):
            turn(daemon)
        assert world.bounds()[0] >= 5
        assert world.hpa()["metadata"]["annotations"]["trimtab/policy"] == world.key()
        for path, text in saved.items():
            path.write_text(text)
        turn(daemon)
        assert daemon.app.store.current.faults == ()


def test_invalid_policy_does_not_block_restoring_a_removed_one(steered):
    world = steered
    with world.daemon() as daemon:
        world.backlog(9)
        turns_until(daemon, lambda: world.bounds()[0] >= 5)
        (world.policies / "other.yaml").write_text("kind: nonsense\n")
        removes(world)
        turns_until(daemon, lambda: let_go(world))
        assert world.bounds()[0] == 3
        assert world.key("other") in {policy.key for policy in daemon.app.store.policies}


def test_restart_restores_orphaned_hpas_but_not_those_of_other_installations(steered):
    world = steered
    with world.daemon() as daemon:
        world.backlog(9)
        turns_until(daemon, lambda: world.bounds()[0] >= 5)
    removes(world)
    elsewhere, here = (
        {"metadata": {"annotations": {"trimtab/installation": n}}} for n in ("elsewhere", world.namespace)
    )
    world.api.merge(f"{world.paths.hpas}/web", elsewhere)
    stood = world.bounds()
    with world.daemon() as daemon:
        for _ in range(4):
            turn(daemon)
        assert world.bounds() == stood
        world.api.merge(f"{world.paths.hpas}/web", here)
        turns_until(daemon, lambda: let_go(world))
        assert world.bounds()[0] == 3


def test_created_hpa_is_released_unchanged(world):
    world.policy("other", least=(1, 2), most=(3, 4))
    world.policy()
    world.deploy()
    with world.daemon() as daemon:
        turns_until(daemon, lambda: world.hpa() is not None)
        spec = world.hpa()["spec"]
        removes(world)
        turns_until(daemon, lambda: let_go(world))
    live = world.hpa()
    assert live["spec"] == spec
    assert "app.kubernetes.io/managed-by" not in (live["metadata"].get("labels") or {})


def test_renamed_policy_takes_over_the_hpa_in_place(steered):
    world = steered
    with world.daemon() as daemon:
        world.backlog(9)
        turns_until(daemon, lambda: world.bounds()[0] >= 5)
        stood = world.bounds()
        waiting = Keys(world.key("renamed")).queue("web_jobs").waiting  # so that as many replicas are wanted as before
        world.redis.zadd(waiting, {f"job-{n}": n for n in range(9)})
        text = (world.policies / "web.yaml").read_text().replace("metadata:\n  name: web", "metadata:\n  name: renamed")
        (world.policies / "web.yaml").write_text(text)
        turns_until(
            daemon, lambda: world.hpa()["metadata"]["annotations"].get("trimtab/policy") == world.key("renamed")
        )
    assert world.bounds()[0] >= stood[0]
    original = json.loads(world.hpa()["metadata"]["annotations"]["trimtab/original"])
    assert (original["minReplicas"], original["maxReplicas"]) == (3, 6)


def test_paused_hpa_is_not_restored_until_unpaused(steered):
    world = steered
    with world.daemon() as daemon:
        world.backlog(9)
        turns_until(daemon, lambda: world.bounds()[0] >= 5)
        world.kubectl("annotate", "hpa", "web", "trimtab/paused=true")
        stood = world.bounds()
        removes(world)
        for _ in range(4):
            turn(daemon)
        assert world.bounds() == stood
        world.kubectl("annotate", "hpa", "web", "trimtab/paused-")
        turns_until(daemon, lambda: let_go(world))
        assert world.bounds()[0] == 3
        world.exporter.set(BUSY)
