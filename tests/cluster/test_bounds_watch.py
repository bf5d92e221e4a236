"""Between two ticks, a watch restores the bounds that another manager lowers below the need."""

import json

import pytest
from support.eventually import eventually
from support.objects import hpa

from trimtab._clock import Clock
from trimtab_controller.act import bounds_watch

pytestmark = pytest.mark.usefixtures("hpa_controller")

MANIFEST = hpa(least=2, most=12)
MANIFEST["spec"]["behavior"] = {"scaleDown": {"selectPolicy": "Max"}}  # rules out a hold, so only the watch protects
PEAK = 6


class WatchClock(Clock):
    """The world's virtual time, with real threads: a watch blocks on its socket, which would stop virtual time."""

    def __init__(self, virtual):
        self.time = virtual.time
        self.monotonic = virtual.monotonic
        self.call_later = virtual.call_later


@pytest.fixture
def at_peak(steered, daemon):
    """The world at six replicas, of which the HPA's own metric wants few. Only the watch writes from here on."""
    steered.cluster.metrics.set(steered.namespace, "*", 0.1, 0.1 * 2**30)
    steered.kubectl("apply", body=MANIFEST)
    steered.backlog(9)
    report = daemon.tick_until(lambda _: steered.ready() == PEAK)
    app = daemon.app
    watch = bounds_watch.BoundsWatch(
        app.kube,
        identity="test",
        installation=steered.namespace,
        fence=app.loop.leader.fence,
        record=app.metrics.acted,
        log=app.log,
        clock=WatchClock(steered.clock),
    )
    watch.update(app.store.policies, report)
    yield steered
    watch.retain_only(())


def restores(daemon):
    labels = {"actuator": "restore", "result": "done"}
    return daemon.app.metrics.registry.get_sample_value("trimtab_actions_total", labels)


def lower(world, manager="argocd-controller", **spec):
    world.api.merge(f"{world.paths.hpas}/web", {"spec": spec or {"minReplicas": 2}}, fieldManager=manager)


def apply(world):
    world.kubectl("apply", body=MANIFEST)


def remove_the_field(world):
    lower(world, "helm", minReplicas=None)


def recreate(world):
    world.kubectl("replace", "--force", body=MANIFEST)


def lower_both_bounds(world):
    lower(world, minReplicas=2, maxReplicas=3)


@pytest.mark.parametrize("deploy", [apply, remove_the_field, recreate, lower_both_bounds])
def test_lowered_bounds_are_restored_without_a_tick(at_peak, daemon, deploy):
    deploy(at_peak)
    eventually(lambda: restores(daemon) == 1)
    assert at_peak.bounds() == (PEAK, 12)
    eventually(lambda: at_peak.ready() == PEAK)
    assert "trimtab/paused=true" in eventually(lambda: dict(at_peak.events()).get("TrimtabRestored"))


def test_a_maximum_that_a_person_lowers_caps_the_restored_floor(at_peak, daemon):
    at_peak.kubectl("patch", "hpa", "web", "-p", json.dumps({"spec": {"minReplicas": 2, "maxReplicas": 4}}))
    eventually(lambda: restores(daemon) == 1)
    assert at_peak.bounds() == (4, 4)
    eventually(lambda: at_peak.ready() == 4)


def test_a_pause_keeps_a_lowered_floor_until_it_is_lifted(at_peak, daemon):
    at_peak.kubectl("annotate", "hpa", "web", "trimtab/paused=true")
    lower(at_peak)
    eventually(lambda: at_peak.ready() < PEAK)
    assert (at_peak.bounds()[0], restores(daemon)) == (2, 0)
    at_peak.kubectl("annotate", "hpa", "web", "trimtab/paused-")
    eventually(lambda: at_peak.ready() == PEAK)


def test_a_tool_that_undoes_every_restore_is_answered_once_per_throttling_period(at_peak, daemon):
    for count in range(1, bounds_watch.MOST_QUICK_RESTORES + 1):
        lower(at_peak)
        eventually(lambda count=count: restores(daemon) == count, every_seconds=0.005)
    lower(at_peak)
    eventually(lambda: at_peak.ready() < PEAK)
    assert restores(daemon) == bounds_watch.MOST_QUICK_RESTORES
    assert "every restore is undone at once" in str(daemon.logs)
    at_peak.clock.advance(bounds_watch.THROTTLED_SECONDS)
    eventually(lambda: at_peak.ready() == PEAK)
    assert restores(daemon) == bounds_watch.MOST_QUICK_RESTORES + 1
