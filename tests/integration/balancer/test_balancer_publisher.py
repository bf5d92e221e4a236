"""The real balancer follows the ranking that the controller's real publish script writes."""

import math
import time
from functools import partial

import pytest
from balancer_lab import POLICY, eventually

from trimtab.balancer import State, base
from trimtab.balancer.selector import Selector
from trimtab_controller.act.publish import Publisher
from trimtab_controller.model.fence import ANY_EPOCH, Fence
from trimtab_controller.model.plan import EndpointState, Publish, RankedEndpoint

pytestmark = pytest.mark.integration

A, B, C = "http://10.0.0.1:8000", "http://10.0.0.2:8000", "http://10.0.0.3:8000"


def publish(publisher, *rows, valid_for=600.0):
    endpoints = tuple(
        RankedEndpoint(endpoint, endpoint, rank, weight, state)
        for rank, (endpoint, weight, state) in enumerate(rows, start=1)
    )
    plan = Publish(endpoints=endpoints, limit=None, panic=False, valid_for_seconds=valid_for)
    return publisher.publish(POLICY, plan, at=time.time(), fence=Fence(ANY_EPOCH, lambda: True))


def test_the_balancer_follows_the_controller(lab, follow):
    publisher = Publisher(lab.client)
    rows = [(A, 0.8, EndpointState.SERVING), (B, 0.2, EndpointState.STALE), (C, 0.0, EndpointState.EJECTED)]
    first = publish(publisher, *rows)
    with follow(poll_seconds=3600) as balancer:
        assert (balancer.status().seq, balancer.best(), balancer.status().state) == (first, A, State.FRESH)
        assert {balancer.pick().endpoint for _ in range(200)} == {A, B}
        eventually(lambda: lab.client.pubsub_numsub(lab.keys.changed)[0][1] == 1)
        second = publish(publisher, (C, 1.0, EndpointState.SERVING))
        eventually(lambda: balancer.status().seq == second)
        assert {balancer.pick().endpoint for _ in range(50)} == {C}


def test_weights_still_apply_after_the_ranking_key_expires(lab, follow, clock, monkeypatch):
    monkeypatch.setattr(base, "Selector", partial(Selector, clock=clock.monotonic))
    monkeypatch.setattr(base, "UNREAD_SECONDS", math.inf)
    publisher = Publisher(lab.client)
    publish(publisher, (A, 0.8, EndpointState.SERVING), (B, 0.2, EndpointState.SERVING))
    with follow(poll_seconds=0.1, last_good_seconds=3600) as balancer:
        assert lab.client.ttl(lab.keys.ranking) > 0
        lab.client.pexpire(lab.keys.ranking, 0)
        clock.advance(601)
        eventually(lambda: "no ranking is published" in balancer.status().fault)
        assert balancer.status().state is State.LAST_GOOD
        assert balancer.best() == A
