"""Two models share one GPU. The decisions and the watch for early ticks run second by second, on modelled pods."""

from dataclasses import dataclass, replace
from math import inf
from types import SimpleNamespace

import pytest
from support.decide.decide_world import hpa, instance, published, scale, snapshot
from test_gpu_pool_plans import ASLEEP, gpu_pool

from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.signals import Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.decide.gpu_pools.controller import share_gpu_pools
from trimtab_controller.decide.gpu_pools.member import Decision
from trimtab_controller.limiter.ready_watch import ReadyWatch
from trimtab_controller.model.gpu_pool import GpuUsage
from trimtab_controller.model.snapshot import Callers, Known
from trimtab_controller.model.state import PolicyState
from trimtab_controller.model.traffic import Traffic, TrafficTotals

TICK_SECONDS = 15
RATE_SECONDS = 70
PENDING_SECONDS = 300
STOP_SECONDS = 2
START = 1500


@dataclass
class Model:
    """It gets a request every second until `used_until`, or until `bypassed_until` without a gateway."""

    name: str
    startup_seconds: int
    scheduled_at: float = inf
    used_until: float = 0
    bypassed_until: float = 0
    called_at: float = inf
    announced_at: float = inf
    stopped_at: float = inf
    gap: str = ""

    def policy(self):
        scaling = {"scaleTargetRef": {"name": "m"}, "minReplicas": 0, "maxReplicas": 1, "idleAfter": "30m"}
        spec = {
            "instances": {"selector": {"service": "m"}},
            "routing": {},
            "scaling": scaling | {"gpuPool": {"name": "p"}},
        }
        if self.bypassed_until:
            spec["signals"] = {"preset": "fastapi"}
        metadata = {"name": self.name, "namespace": "models"}
        document = {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": metadata, "spec": spec}
        return LoadPolicy.model_validate(document).with_gpu_pool(gpu_pool({"gpus": 1}))

    def observe(self, now):
        replicas = int(self.scheduled_at <= now < self.stopped_at)
        pods = int(self.scheduled_at <= now < self.stopped_at + STOP_SECONDS)
        last_request_at = min(now, max(self.used_until, self.bypassed_until))
        rate = max(1 - (now - last_request_at) / RATE_SECONDS, 0.0)
        pod = instance(
            self.name,
            rate=rate,
            extra={Signal.ARRIVED: last_request_at} if self.bypassed_until else {Signal.IN_FLIGHT: rate},
            created_at=self.scheduled_at - PENDING_SECONDS,
            scheduled_at=self.scheduled_at,
            ready_at=self.scheduled_at + self.startup_seconds,
        )
        requests = min(now, self.used_until)
        service = snapshot(
            [pod] * replicas,
            now,
            hpa=hpa(1, 1, annotations={} if replicas else ASLEEP),
            scale=scale(replicas),
            gpus=Known(GpuUsage(1, pods, pods)),
            published=published(),
            ready_pods=replicas,
            callers=Known(Callers(wait=now >= self.called_at)),
            traffic=Known(Traffic(TrafficTotals(arrivals=requests, completions=requests), missing=self.gap)),
        )
        return replace(service, policy=f"models/{self.name}")

    def apply(self, plan):
        if plan.publish and plan.publish.clears_wake_request:
            self.called_at = inf
        if plan.publish and plan.publish.asleep:
            self.announced_at = min(self.announced_at, plan.at)
        if plan.scale and plan.scale.after > plan.scale.before:
            self.scheduled_at = plan.at
        elif plan.scale and plan.scale.after < plan.scale.before:
            self.stopped_at = plan.at


def seconds_until_answer(holder, called_at):
    """Return how long a request waits for a sleeping model; infinity if that is not woken within four minutes."""
    called = Model("called", holder.startup_seconds, called_at=called_at)
    models = {"models/holder": holder, "models/called": called}
    policies = [model.policy() for model in models.values()]
    states = dict.fromkeys(models, PolicyState())
    early, waiting = [], set()
    watch = ReadyWatch(lambda *_: {}, early.extend, lambda _: waiting, states)
    for now in range(START - 2 * TICK_SECONDS, called_at + 240):
        if now == called_at:
            waiting.add("models/called")
        watch.wake(policies, SimpleNamespace(expired=lambda: False))
        if now % TICK_SECONDS and not early:
            continue
        early.clear()
        services = {key: model.observe(now) for key, model in models.items()}
        watch.on_snapshot(policies, SimpleNamespace(services=services))
        alone = [Decision(one, services[one.key], *decide(one, services[one.key], states[one.key])) for one in policies]
        decisions, bugs = share_gpu_pools(alone)
        assert not bugs
        for decision in decisions:
            states[decision.policy.key] = decision.state
            models[decision.policy.key].apply(decision.plan)
        if called.scheduled_at < inf:
            break
    return called.scheduled_at + called.startup_seconds - called_at


@pytest.mark.slow(except_for=["40-20"])
@pytest.mark.parametrize("startup_seconds", [5, 20, 150])
@pytest.mark.parametrize("idle_seconds", [0, 40])
def test_a_sleeping_model_answers_within_two_startups_and_two_ticks(startup_seconds, idle_seconds):
    for used_until in range(START, START + TICK_SECONDS):
        holder = Model("holder", startup_seconds, scheduled_at=1000, used_until=used_until)
        assert seconds_until_answer(holder, used_until + idle_seconds) <= 2 * startup_seconds + 2 * TICK_SECONDS
        assert holder.announced_at >= used_until + startup_seconds
        assert holder.stopped_at >= holder.announced_at + 2


@pytest.mark.parametrize("use", [{"used_until": inf}, {"bypassed_until": inf}], ids=["by a gateway", "directly"])
def test_a_model_that_is_used_between_the_ticks_keeps_its_gpu(use):
    assert seconds_until_answer(Model("holder", 5, scheduled_at=1000, **use), START) == inf


def test_the_request_that_woke_a_model_does_not_hold_its_gpu_once_it_is_answered():
    holder = Model("holder", 20, scheduled_at=1000, used_until=START, called_at=START - TICK_SECONDS)
    assert seconds_until_answer(holder, START) <= 2 * 20 + 2 * TICK_SECONDS


def test_incomplete_counts_do_not_overrule_the_request_rate():
    holder = Model("holder", 5, scheduled_at=1000, used_until=START, gap="a gateway is silent")
    assert seconds_until_answer(holder, START) > RATE_SECONDS
