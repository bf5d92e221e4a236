"""A managed HPA never has fewer pods than an unmanaged copy under the same load, and moves in steps."""

import time

import pytest
from support.eventually import PATIENCE_SECONDS
from twin import STEERED, STEPS, Counted, compared, hpa_writes, killed, never_fewer_than_the_plain_one

from trimtab_common.deadline import Deadline

pytestmark = pytest.mark.usefixtures("hpa_controller")


def test_managed_hpa_keeps_at_least_the_plain_hpas_pods_through_a_spike(twin):
    world = twin.world
    with world.daemon() as daemon, Counted(twin) as history:
        twin.run(daemon, 1.0, lambda: "trimtab/policy" in world.hpa()["metadata"].get("annotations", {}))
        world.backlog(30)
        twin.run(daemon, 6.0, lambda: min(twin.runs()) >= 8 and world.bounds()[0] > 2)
        world.backlog(0)
        twin.run(daemon, 1.0, lambda: twin.runs() == (2, 2) and world.bounds()[0] == 2)
        steered, plain = compared(history)
    assert killed(steered) <= max(n for _, n in steered) - 2, "it went down once, and not to and fro"
    assert killed(plain) >= 6


def test_scale_up_continues_across_a_controller_crash_and_restart(twin):
    world = twin.world
    with Counted(twin) as history:
        with world.daemon() as daemon:
            twin.run(daemon, 1.0, lambda: "trimtab/policy" in world.hpa()["metadata"].get("annotations", {}))
            world.backlog(30)
            twin.run(daemon, 5.0, lambda: world.bounds()[0] >= 4)
        stood = world.bounds()
        with world.daemon() as daemon:
            twin.run(daemon, 5.0, lambda: min(twin.runs()) >= 7)
            for _ in range(10):
                twin.run(daemon, 5.0, lambda: True)
        steered, _ = compared(history)
        bounds = history.bounds()
    after = bounds[bounds.index(stood) :]
    assert all(low >= stood[0] and high >= stood[1] for low, high in after), bounds
    assert killed(steered) == 0


def test_removing_a_policy_under_load_stops_no_needed_pods(twin):
    world = twin.world
    (world.policies / "other.yaml").write_text((world.policies / "web.yaml").read_text().replace("web", "other"))
    with world.daemon() as daemon, Counted(twin) as history:
        restorer = daemon.app.restorer
        restorer.settle_seconds = 0.0
        twin.run(daemon, 6.0, lambda: min(twin.runs()) >= 8)
        (world.policies / "web.yaml").unlink()

        def let_go():
            restorer.changed(daemon.app.store.refresh().policies)
            restorer.tick(daemon.app.loop.leader.fence(), Deadline.after(PATIENCE_SECONDS, world.clock))
            return "trimtab/policy" not in world.hpa()["metadata"]["annotations"]

        twin.run(daemon, 6.0, let_go)
        assert world.bounds() == (2, 10)
        steered = history.replicas(STEERED)
        never_fewer_than_the_plain_one(history)
    assert killed(steered) == 0, "the load is as before: the HPA alone keeps what it needs"


def local(at):
    return time.strftime("%H:%M", time.gmtime(at))


def test_schedule_raises_the_managed_hpa_in_steps_before_its_window_opens(twin):
    world = twin.world
    now = world.clock.time()
    opens_in = 120 + 60 - now % 60  # on a full minute, two to three from now
    window = {
        "name": "office",
        "from": local(now + opens_in),
        "to": local(now + opens_in + 7200),
        "timezone": "UTC",
        "minReplicas": 7,
    }
    edge = {"schedules": [window], "warmUp": f"{opens_in - 15:.0f}s", "memory": None, "steps": STEPS}
    with world.daemon() as daemon, Counted(twin) as history:
        world.policy(least=(2, 8), most=(10, 14), **edge)
        twin.run(daemon, 1.0, lambda: twin.runs() == (7, 2))
        assert "schedule office" in daemon.decisions()
        twin.run(daemon, 1.5, lambda: True)
        # The window goes from the policy: its other edge, without waiting for it.
        world.policy(least=(2, 8), most=(10, 14), memory=None, steps=STEPS)
        twin.run(daemon, 1.0, lambda: twin.runs() == (2, 2) and world.bounds()[0] == 2)
        steered, _ = compared(history)
    assert killed(steered) == 5


@pytest.mark.release
def test_steady_load_causes_no_write_in_a_hundred_ticks(twin):
    world = twin.world
    world.policy(
        least=(2, 8),
        most=(10, 14),
        memory=None,
        steps=STEPS,
        demand={},
        cpu={"target": 70, "between": [50, 85]},
    )
    with world.daemon() as daemon:
        twin.run(daemon, 1.0, lambda: "trimtab/policy" in world.hpa()["metadata"].get("annotations", {}))
        twin.run(daemon, 1.0, lambda: world.bounds() == (2, 10))
        before, known = hpa_writes(world), daemon.app.loop.states[world.key()].replicas.arrivals
        assert before > 0
        for _ in range(100):
            report = daemon.tick()
            assert not report.snapshot.problems
        assert hpa_writes(world) == before
        learned = daemon.app.loop.states[world.key()].replicas.arrivals
        assert learned.at > known.at
        twin.run(daemon, 6.0, lambda: hpa_writes(world) > before)  # and it is awake all the same
