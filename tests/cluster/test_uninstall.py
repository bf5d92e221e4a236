"""`trimtab uninstall` restores every Kubernetes object and Redis to the state before installation."""

import json
import re

import pytest
import yaml
from acceptance_world import run_command
from support.daemon import trimtab
from support.eventually import eventually
from support.objects import hpa, objects
from test_restored_hpa import let_go, removes, turn, turns_until

from trimtab.contract import Keys

pytestmark = pytest.mark.usefixtures("hpa_controller")  # an HPA is released only if its status shows replicas


def keys(world):
    """What Redis holds of this world."""
    return set(world.redis.scan_iter(f"trimtab:*{world.namespace}*"))


@pytest.fixture
def uninstall(world):
    def run(*flags, runner=run_command):
        settings = [flag for flag in world.flags() if not flag.startswith("--policies")]
        return runner("uninstall", world.namespace, *settings, *flags)

    return run


@pytest.fixture
def used(world):
    """What the cluster held before, and was steered since: an HPA of a person's, and a workload that had none."""
    world.deploy()
    world.deploy("bare")
    body = hpa(least=2, most=6)
    body["metadata"]["annotations"] = {"example.com/team": "vision"}
    world.kubectl("apply", body=body)
    world.cluster.metrics.set(world.namespace, "*", 0.5, 0.5 * 2**30)
    before = objects(world.api, world.namespace)
    world.policy(least=(2, 4), most=None)
    world.policy("bare", least=(2, 4), most=(6, 8))
    with world.daemon() as daemon:
        world.backlog(9)
        daemon.tick_until(lambda _: world.hpa("bare") and world.bounds()[0] == 4)
        world.backlog(0)
    world.api.post(world.paths.leases, {"metadata": {"name": "trimtab-controller"}})
    return before


def test_uninstall_restores_the_original_cluster_state(world, used, uninstall):
    done = uninstall(runner=trimtab)
    assert (done.returncode, done.stderr) == (0, "")
    assert "HPA web: policy" in done.stdout
    assert "back to min 2, max 6" in done.stdout
    assert "HPA bare: deleted, as Trimtab had created it" in done.stdout
    after = objects(world.api, world.namespace)
    assert after.keys() == used.keys()
    for key, thing in used.items():
        assert after[key] == thing
    assert not keys(world)
    assert f"{world.namespace}: Lease trimtab-controller: deleted" in done.stdout
    assert re.search(r"^Redis: keys deleted: [1-9]\d*$", done.stdout, re.MULTILINE)
    again = uninstall()
    assert (again.returncode, again.stdout) == (1, "")
    assert again.stderr == f"no Trimtab was found in namespace {world.namespace}\n"


@pytest.mark.usefixtures("used")
def test_a_dry_run_warns_of_stopped_replicas_and_keep_bounds_keeps_them(world, uninstall):
    world.cluster.metrics.set(world.namespace, "*", 0.1, 0.1 * 2**30)  # only minReplicas holds the replicas
    eventually(lambda: world.ready() == 4 and world.hpa()["status"].get("currentReplicas") == 4)
    stored = keys(world)
    preview = uninstall("--dry-run")
    assert (preview.returncode, preview.stderr) == (0, "")
    assert "stops up to 2 of the 4 running replicas" in preview.stdout
    assert "--keep-bounds" in preview.stdout
    assert (world.bounds(), keys(world)) == ((4, 6), stored)
    assert world.hpa("bare")
    done = uninstall("--keep-bounds")
    assert (done.returncode, done.stderr) == (0, "")
    assert "Warning" not in done.stdout
    assert (world.bounds(), world.ready()) == ((4, 6), 4)
    assert let_go(world)


@pytest.mark.usefixtures("used")
def test_a_removed_policy_keeps_its_replicas_once_the_original_bounds_are_dropped(world):
    """Follow the recipe of docs/hpa.md."""
    world.policy(least=(2, 4), most=None, sections={"mode": "observe"})
    with world.daemon() as daemon:
        world.kubectl("annotate", "hpa", "web", "trimtab/original-")
        turn(daemon)
        removes(world)
        turns_until(daemon, lambda: let_go(world))
    eventually(lambda: (world.bounds(), world.ready()) == ((4, 6), 4))


@pytest.mark.usefixtures("used")
def test_uninstall_keeps_queued_requests_by_default(world, uninstall):
    world.backlog(3)
    assert f"trimtab:{{{world.key()}}}:queue:web_jobs holds requests or results, and stays" in uninstall().stdout
    queue = Keys(world.key()).queue("web_jobs")
    assert keys(world) == {queue.waiting, queue.leases, queue.counters}


@pytest.mark.usefixtures("used")
def test_uninstall_deletes_queued_requests_when_asked(world, uninstall):
    world.backlog(3)
    assert uninstall("--queues").returncode == 0
    assert not keys(world)


@pytest.mark.usefixtures("used")
def test_uninstall_deletes_http_jobs_only_when_asked(world, uninstall):
    prefix = f"trimtab:{{{world.namespace}/_jobs}}"
    foreign = "trimtab:{elsewhere/_jobs}:active_batches"
    world.redis.mset({f"{prefix}:active_batches": "1", f"{prefix}:queue:webhooks:counters": "1", foreign: "1"})
    assert f"{prefix} holds requests or results, and stays" in uninstall().stdout
    assert len(world.redis.keys(f"{prefix}:*")) == 2
    assert uninstall("--queues").returncode == 0
    assert world.redis.keys("*_jobs}*") == [foreign]


@pytest.mark.usefixtures("used")
def test_uninstall_keeps_unrelated_redis_keys(world, uninstall):
    policy = yaml.safe_load((world.policies / "web.yaml").read_text())
    policy["metadata"]["namespace"] = "elsewhere"
    others = {
        "trimtab:policies:elsewhere": json.dumps([["web.yaml", 1, policy]]),
        "trimtab:{elsewhere/web}:fence": "of another installation",
        "trimtab:{no/controller}:limit": "5",
    }
    world.redis.mset(others)
    uninstall("--queues")
    assert world.redis.mget(others) == list(others.values())
    world.redis.delete(*others)


@pytest.mark.usefixtures("used")
def test_uninstall_skips_a_paused_hpa_and_prints_the_command_to_run(world, uninstall):
    world.kubectl("annotate", "hpa", "web", "trimtab/paused=true")
    stood = world.bounds()
    done = uninstall()
    assert done.returncode == 1
    assert "paused by trimtab/paused: true" in done.stderr
    assert "run this command again" in done.stderr
    assert world.bounds() == stood
    world.kubectl("annotate", "hpa", "web", "trimtab/paused-")
    assert uninstall().returncode == 0
    assert world.bounds() == (2, 6)


@pytest.mark.usefixtures("used")
def test_uninstall_refuses_while_a_controller_is_running(world, uninstall):
    stood = world.bounds()
    pod = {"metadata": {"name": "trimtab-1", "labels": {"app.kubernetes.io/name": "trimtab"}}}
    world.api.post(world.paths.pods, {**pod, "spec": {"containers": [{"name": "main", "image": "none"}]}})
    done = uninstall()
    assert done.returncode == 2
    assert "Trimtab still runs" in done.stderr
    assert "kubectl delete -k" in done.stderr
    assert world.bounds() == stood
    world.api.delete(f"{world.paths.pods}/trimtab-1")
    eventually(
        lambda: not [p for p in world.api.get(world.paths.pods)["items"] if p["metadata"]["name"] == "trimtab-1"]
    )
    assert uninstall().returncode == 0
