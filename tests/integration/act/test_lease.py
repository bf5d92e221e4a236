"""Leader election through the real Kubernetes client and a real Redis, in virtual time."""

import copy
import threading

import pytest
from support.eventually import PATIENCE_SECONDS
from support.scripted_api import Answer, fake_client, refusal

from trimtab_common.errors import LostLease
from trimtab_common.kubernetes.client import KubeApi
from trimtab_controller.act.publish import Publisher
from trimtab_controller.election.lease import LeaseLeader
from trimtab_controller.model.plan import Publish

pytestmark = pytest.mark.integration


class LeaseStore:
    """The part of an API server that an election needs: one object, optimistic concurrency."""

    def __init__(self):
        self.lease = None
        self.version = 0
        self.how = "answer"
        self.lock = threading.Lock()

    def __call__(self, request):
        if self.how != "answer":
            return Answer(how=self.how)
        with self.lock:
            if request.method == "GET":
                return Answer(200, copy.deepcopy(self.lease)) if self.lease else refusal(404, "no such Lease")
            if request.method == "POST" and self.lease:
                return refusal(409, "already exists")
            if request.method == "PUT" and request.body["metadata"]["resourceVersion"] != str(self.version):
                return refusal(409, "the object has been modified")
            self.version += 1
            self.lease = request.body
            self.lease["metadata"]["resourceVersion"] = str(self.version)
            return Answer(200, copy.deepcopy(self.lease))


@pytest.fixture
def store(api):
    api.handler = LeaseStore()
    return api.handler


@pytest.fixture
def compete(api, clock):
    leaders, clients = [], []

    def start(identity):
        clients.append(KubeApi(fake_client(api.url), timeout_seconds=PATIENCE_SECONDS))
        leaders.append(LeaseLeader(clients[-1], namespace="models", identity=identity, clock=clock))
        leaders[-1].start()
        clock.settle()
        return leaders[-1]

    yield start
    for leader in leaders:
        leader.stop()
    for client in clients:
        client.close()


@pytest.mark.parametrize("how", ["hang", "close", "drip_body"])
def test_api_server_outage_suspends_leadership_until_recovery(store, compete, clock, how):
    leader = compete("a")
    fence = leader.fence()
    store.how = how
    clock.advance(10)
    assert not fence.valid()
    assert leader.fence() is None
    assert "cannot reach the Lease: Kubernetes:" in leader.status()
    store.how = "answer"
    clock.advance(2.5)
    assert leader.is_leader()


@pytest.mark.usefixtures("store")
def test_a_late_writer_is_refused_by_redis(redis, compete):
    """The old leader was paused inside a write: it believes that it leads, and Redis knows better."""
    publish = Publish((), 5, panic=False, valid_for_seconds=60)
    first = compete("a")
    late = type(first.fence())(first.fence().epoch, lambda: True)
    old, new = Publisher(redis), Publisher(redis)
    assert old.publish("a/b", publish, at=1.0, fence=first.fence()) == 1
    first.stop()
    second = compete("b")
    assert new.publish("a/b", publish, at=2.0, fence=second.fence()) == 2
    with pytest.raises(LostLease):
        old.publish("a/b", publish, at=3.0, fence=late)
