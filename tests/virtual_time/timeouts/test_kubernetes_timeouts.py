"""A call to a stalled API server ends at exactly its time limit."""

import json
from contextlib import closing
from urllib.parse import urlsplit

import pytest
from support.scripted_api import STALLS, Answer

from trimtab_common.deadline import Deadline
from trimtab_common.errors import TimedOut
from trimtab_common.kubernetes.client import KubeApi, resource_path
from trimtab_common.settings import Settings

PATH = resource_path("autoscaling/v2", "horizontalpodautoscalers", "models", "hpa")
TIMEOUT_SECONDS = 7.0
LIMITS = [
    pytest.param(1000.0, TIMEOUT_SECONDS, id="configured timeout"),
    pytest.param(2.5, 2.5, id="earlier tick deadline"),
]


@pytest.fixture
def kube(api, tmp_path):
    kubeconfig = {
        "current-context": "test",
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "clusters": [{"name": "test", "cluster": {"server": api.url}}],
        "users": [{"name": "test", "user": {"token": "token"}}],
    }
    path = tmp_path / "kubeconfig"
    path.write_text(json.dumps(kubeconfig))
    settings = Settings(kubernetes="kubeconfig", kubeconfig=str(path), kubernetes_timeout_seconds=TIMEOUT_SECONDS)
    with closing(KubeApi.connect(settings)) as client:
        yield client


@pytest.mark.parametrize(("tick_seconds", "limit_seconds"), LIMITS)
@pytest.mark.parametrize("how", STALLS)
def test_a_stalled_kubernetes_call_ends_at_exactly_its_limit(
    kube, api, clock, sockets, *, how, tick_seconds, limit_seconds
):
    api.script.append(Answer(how=how))
    with pytest.raises(TimedOut) as raised:
        kube.get(PATH, deadline=Deadline.after(tick_seconds, clock))
    assert clock.elapsed == limit_seconds
    assert raised.value.message == f"GET {PATH}: no answer within {limit_seconds} s"
    assert (sockets.connects, sockets.reads) == ([limit_seconds], {limit_seconds})
    assert len(api.requests) == 1


@pytest.mark.parametrize(("tick_seconds", "limit_seconds"), LIMITS)
def test_connecting_to_kubernetes_is_tried_once_and_ends_at_the_limit(
    kube, api, clock, sockets, *, tick_seconds, limit_seconds
):
    sockets.unreachable_ports.add(urlsplit(api.url).port)
    with pytest.raises(TimedOut):
        kube.get(PATH, deadline=Deadline.after(tick_seconds, clock))
    assert (clock.elapsed, sockets.connects) == (limit_seconds, [limit_seconds])


@pytest.mark.parametrize("how", STALLS)
def test_the_kubernetes_client_recovers_after_a_timeout(kube, api, clock, how):
    api.script.extend([Answer(how=how), Answer(200, {"fine": True})])
    with pytest.raises(TimedOut):
        kube.get(PATH, deadline=Deadline.after(1000, clock))
    assert kube.get(PATH, deadline=Deadline.after(1000, clock)) == {"fine": True}


def test_a_reused_connection_gets_a_new_limit_and_is_not_cut_by_the_previous_one(kube, api, clock, sockets):
    api.script.extend([Answer(200, {}), Answer(how="drip_body")])
    kube.get(PATH, deadline=Deadline.after(2, clock))
    clock.advance(1)
    with pytest.raises(TimedOut):
        kube.get(PATH, deadline=Deadline.after(1000, clock))
    assert clock.elapsed == 1 + TIMEOUT_SECONDS
    assert (sockets.connects, sockets.reads) == ([2], {2, TIMEOUT_SECONDS})


def test_kubernetes_is_not_called_after_the_tick_deadline(kube, clock, sockets):
    deadline = Deadline.after(2, clock)
    clock.advance(2)
    with pytest.raises(TimedOut, match="no time left"):
        kube.get(PATH, deadline=deadline)
    assert sockets.connects == []
