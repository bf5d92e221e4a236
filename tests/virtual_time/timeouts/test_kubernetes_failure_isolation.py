"""A broken Kubernetes object or a hanging credential plugin affects only the calls that depend on it."""

import threading
from contextlib import closing

import pytest
from support.scripted_api import Answer, fake_client, refusal

from trimtab_common.deadline import Deadline
from trimtab_common.errors import TimedOut
from trimtab_common.kubernetes.client import KubeApi
from trimtab_common.policy.schema import LoadPolicy
from trimtab_controller.act.write_batch import HPA, WriteBatch
from trimtab_controller.model.fence import Fence
from trimtab_controller.model.snapshot import Known
from trimtab_controller.observe.kubernetes.reader import read_kubernetes
from trimtab_controller.observe.kubernetes.tick_reader import OUTAGE_FAILURES

TIMEOUT_SECONDS = 2.0
RUNTIMES = {"resources": [{"name": "runtimes", "kind": "Runtime"}, {"name": "runtimes/scale", "kind": "Scale"}]}
SCALE = {"metadata": {"uid": "u"}, "spec": {"replicas": 1}, "status": {"replicas": 1, "selector": "app=a"}}
NO_REPLICAS = refusal(500, 'the spec replicas field ".spec.replicas" does not exist')


@pytest.fixture
def kube(api):
    with closing(KubeApi(fake_client(api.url), timeout_seconds=TIMEOUT_SECONDS, credentials_may_block=False)) as client:
        yield client


def policy(name, namespace="models", **target):
    spec = {
        "instances": {"selector": {"service": name}},
        "signals": {"preset": "vllm"},
        "scaling": {"scaleTargetRef": {"name": name, **target}},
    }
    metadata = {"name": name, "namespace": namespace}
    return LoadPolicy(apiVersion="trimtab/v1", kind="LoadPolicy", metadata=metadata, spec=spec)


@pytest.mark.parametrize(
    "failure",
    [NO_REPLICAS, refusal(429, "storage is (re)initializing"), Answer(how="hang")],
    ids=["500", "429", "hang"],
)
def test_broken_custom_resources_do_not_hide_other_workloads(api, kube, clock, monkeypatch, failure):
    def respond(request):
        if "/runtimes/" in request.path:
            return failure
        if request.path == "/apis/example.com/v1":
            return Answer(200, RUNTIMES)
        return Answer(200, SCALE if request.path.endswith("/scale") else {"items": []})

    api.handler = respond
    monkeypatch.setattr("trimtab_controller.observe.kubernetes.reader.sample", lambda policies, _count: policies)
    broken = [policy(f"broken-{n}", apiVersion="example.com/v1", kind="Runtime") for n in range(3)]
    views, _ = read_kubernetes(kube, [*broken, policy("sound")], Deadline.after(60, clock))
    assert isinstance(views["models/sound"].scale, Known)
    assert isinstance(views["models/sound"].pods, Known)
    assert clock.elapsed <= TIMEOUT_SECONDS


def test_an_api_server_that_fails_every_call_is_not_asked_for_every_policy(api, kube, clock):
    api.handler = lambda _request: refusal(500, "etcdserver: leader changed")
    read_kubernetes(kube, [policy("a", f"team-{n}") for n in range(5)], Deadline.after(60, clock))
    assert len(api.requests) == OUTAGE_FAILURES


@pytest.mark.parametrize(
    ("failure", "calls"), [(NO_REPLICAS, 4), (Answer(502, b"Bad Gateway"), 1)], ids=["object", "load balancer"]
)
def test_writes_continue_only_after_a_5xx_from_the_api_server_itself(api, kube, clock, failure, calls):
    api.script.extend([failure, failure, failure, Answer(200, {})])
    lane = WriteBatch("Kubernetes", Fence(1, lambda: True), Deadline.after(60, clock))
    for name in "abcd":
        lane.run(name, HPA, lambda: kube.merge("/apis/example.com/v1/x", {}, deadline=lane.deadline))
    assert len(api.requests) == calls


def test_calls_time_out_on_one_shared_credential_refresh_and_recover_after_it(api, clock):
    client = fake_client(api.url)
    plugin_returns = clock.event()
    refreshes = []

    def refresh():
        refreshes.append(threading.current_thread())
        plugin_returns.wait(1000)
        return {"BearerToken": {"value": "Bearer new"}}

    client.configuration.auth_settings = refresh
    api.handler = lambda _request: Answer(200, {})
    with closing(KubeApi(client, timeout_seconds=TIMEOUT_SECONDS)) as kube:
        for _ in range(3):
            with pytest.raises(TimedOut, match="credential plugin"):
                kube.get("/api", deadline=Deadline.after(60, clock))
        assert (clock.elapsed, len(refreshes), api.requests) == (3 * TIMEOUT_SECONDS, 1, [])
        plugin_returns.set()
        kube.get("/api", deadline=Deadline.after(60, clock))
    assert api.requests[0].headers["Authorization"] == "Bearer new"
