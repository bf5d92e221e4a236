"""`pick(wait_seconds=...)` and the adapters request a wake-up after scale to zero, and resume on the first server."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest
import requests
from balancer_lab import POLICY, eventually
from support.eventually import PATIENCE_SECONDS

from trimtab import AsyncBalancer, Balancer, NoEndpoints
from trimtab.integrations.httpx import AsyncBalancedTransport, BalancedTransport
from trimtab.integrations.requests import BalancedAdapter

pytestmark = pytest.mark.integration
SERVICE = "http://model-service"


@pytest.fixture
def sleeping(lab):
    lab.publish(1, {}, asleep=True, wake_seconds=30.0)
    return lab


def follow_sleeping(follow, url=None):
    """Return a balancer that has read the ranking of a sleeping service."""
    balancer = follow(url, wait_seconds=0)
    eventually(lambda: balancer.asleep)
    return balancer


def when_wanted(lab, then):
    """Do this once somebody has said that they wait, as the daemon does."""

    def watch():
        eventually(lambda: lab.client.get(lab.keys.wanted))
        then()

    thread = threading.Thread(target=watch)
    thread.start()
    return thread


def threads(lab, _):
    with (
        Balancer(POLICY, lab.url, wait_seconds=0) as balancer,
        balancer.pick(wait_seconds=PATIENCE_SECONDS) as endpoint,
    ):
        return endpoint


def tasks(lab, _):
    async def main():
        async with AsyncBalancer(POLICY, lab.url, wait_seconds=0) as balancer:
            ticket = await balancer.pick(wait_seconds=PATIENCE_SECONDS)
            ticket.release()
            async with balancer.pick(wait_seconds=PATIENCE_SECONDS) as endpoint:
                assert endpoint == ticket.endpoint
                return endpoint

    return asyncio.run(main())


def by_httpx(lab, path):
    with Balancer(POLICY, lab.url, wait_seconds=0) as balancer:
        transport = BalancedTransport(balancer, wait_seconds=PATIENCE_SECONDS)
        with httpx.Client(transport=transport, base_url=SERVICE, timeout=PATIENCE_SECONDS) as client:
            return client.post(path).status_code


def by_async_httpx(lab, path):
    async def main():
        async with AsyncBalancer(POLICY, lab.url, wait_seconds=0) as balancer:
            transport = AsyncBalancedTransport(balancer, wait_seconds=PATIENCE_SECONDS)
            async with httpx.AsyncClient(transport=transport, base_url=SERVICE, timeout=PATIENCE_SECONDS) as client:
                return (await client.post(path)).status_code

    return asyncio.run(main())


def by_requests(lab, path):
    with Balancer(POLICY, lab.url, wait_seconds=0) as balancer, requests.Session() as session:
        session.mount(SERVICE, BalancedAdapter(balancer, wait_seconds=PATIENCE_SECONDS))
        return session.post(SERVICE + path, timeout=PATIENCE_SECONDS).status_code


@pytest.mark.parametrize("call", [threads, tasks, by_httpx, by_async_httpx, by_requests])
def test_waiting_pick_gets_the_first_server(sleeping, models, call):
    waker = when_wanted(sleeping, lambda: sleeping.publish(2, {models[0].url: 1.0}))
    assert call(sleeping, "/ok") in {200, models[0].url}
    waker.join()
    assert 0 < sleeping.client.ttl(sleeping.keys.wanted) <= 60


def test_all_waiting_picks_resume_when_a_server_appears(follow, sleeping, models):
    with follow_sleeping(follow) as balancer, ThreadPoolExecutor(50) as pool:
        picks = [pool.submit(balancer.pick, wait_seconds=PATIENCE_SECONDS) for _ in range(50)]
        eventually(lambda: sleeping.client.get(sleeping.keys.wanted))
        assert not any(pick.done() for pick in picks)
        sleeping.publish(2, {models[0].url: 1.0})
        assert {pick.result().endpoint for pick in picks} == {models[0].url}
        assert balancer.status().in_flight == {models[0].url: 50}


def test_pick_without_wait_raises_with_advice_when_scaled_to_zero(follow, sleeping):
    with follow_sleeping(follow) as balancer:
        status = balancer.status()
        assert (status.asleep, status.wake_seconds, status.endpoints) == (True, 30.0, ())
        with pytest.raises(NoEndpoints, match="wait_seconds=300"):
            balancer.pick()
        eventually(lambda: sleeping.client.get(sleeping.keys.wanted))  # so the next try may find a server


@pytest.mark.usefixtures("sleeping")
def test_waiting_pick_gives_up_after_wait_seconds(follow):
    with follow_sleeping(follow) as balancer:
        began = time.monotonic()
        with pytest.raises(NoEndpoints):
            balancer.pick(wait_seconds=0.3)
        assert time.monotonic() - began >= 0.3


@pytest.mark.parametrize("seconds", [-1, float("nan"), float("inf")])
def test_invalid_wait_seconds_is_rejected(build, seconds):
    with pytest.raises(ValueError, match="wait_seconds is"):
        build(POLICY, fallback=["http://a"]).pick(wait_seconds=seconds)


def test_pick_does_not_wait_when_the_balancer_is_not_syncing(build):
    with pytest.raises(NoEndpoints):
        build(POLICY).pick(wait_seconds=PATIENCE_SECONDS)


def test_no_wake_request_is_sent_while_there_are_servers(follow, lab, models):
    lab.publish(1, {models[0].url: 1.0})
    with follow() as balancer:
        for _ in range(3):
            balancer.pick(wait_seconds=5).release()
        with pytest.raises(NoEndpoints):
            balancer.pick(exclude=[models[0].url], wait_seconds=5)
        time.sleep(0.5)  # two turns of its thread
        assert lab.client.get(lab.keys.wanted) is None


def test_denied_wake_request_is_logged_once(follow, sleeping, caplog):
    sleeping.client.execute_command("ACL", "SETUSER", "client", "on", ">x", "~*", "&*", "+@all", "-set")
    url = sleeping.url.replace("redis://", "redis://client:x@")
    with follow_sleeping(follow, url) as balancer:
        with pytest.raises(NoEndpoints):
            balancer.pick(wait_seconds=0.5)
        eventually(lambda: "docs/security.md" in caplog.text)
        assert balancer.status().state == "fresh"
