"""The time in which a client uploads or downloads is not the model's work."""

import asyncio
from contextlib import closing
from dataclasses import replace
from unittest.mock import Mock

import pytest
from support.played_envoy import PlayedEnvoy

from lab.clock import VirtualEventLoop
from lab.models.servers.calls import Call
from lab.models.servers.plain import ServerSpec
from lab.simulations.gateway.player import judge
from lab.simulations.gateway.scenes import Scene
from lab.simulations.gateway.scripted import Fleet, play
from trimtab_gateway.request.proxy_buffers import ProxyBuffers
from trimtab_gateway.stages.upload import MAX_WAIT_SECONDS, SILENT_SECONDS

SPEECH = Scene(requests=60, work_seconds=0.3, load=0.45, states_slots=True, slow_upload_share=0.3)


@pytest.fixture
def run(clock):
    async def main(scenario):
        await scenario(PlayedEnvoy(clock))

    with closing(VirtualEventLoop(clock)) as loop:
        yield lambda scenario: loop.run_until_complete(main(scenario))


@pytest.mark.parametrize(
    "changes",
    [{}, {"slo": 6}, {"states_slots": False}, {"slow_upload_share": 0, "slow_download_share": 0.3, "work_seconds": 20}],
    ids=["slots", "an SLO", "no flags", "downloads"],
)
def test_slow_clients_delay_others_no_more_than_behind_a_peer_that_buffers(changes):
    verdict = judge(replace(SPEECH, transfer_seconds=30, **changes))
    assert not verdict.harms
    assert verdict.ours.mean_seconds <= 1.1 * verdict.baseline.mean_seconds


@pytest.mark.parametrize(("download_seconds", "held_seconds"), [(0.4, 0.4), (60, 1)], ids=["quick", "slow"])
def test_a_download_holds_its_slot_until_it_ends_or_for_a_second(download_seconds, held_seconds):
    calls = [Call(0, 2, download_seconds=download_seconds), Call(1, 2, number=1)]
    result = play(Fleet(ServerSpec(), [1]), calls, ["--slots=1"])
    assert max(result.latencies) == pytest.approx(3 + held_seconds, abs=0.02)


def test_no_measurement_includes_a_transfer():
    result = play(Fleet(ServerSpec(), [1]), [Call(0, 2, upload_seconds=100, download_seconds=100)], ["--slots=1"])
    outcomes = result.service.outcomes
    assert (outcomes.latency_seconds.total, outcomes.server_seconds.total) == pytest.approx((2, 2), abs=0.01)
    assert result.service.pool.engines[0].stats.latency == pytest.approx(2, abs=0.01)


def test_a_download_counts_for_the_choice_of_a_server_and_its_drain_but_takes_no_room(run):
    async def scenario(envoy):
        pool = envoy.add(servers=[1, 2]).pool
        video = envoy.start("POST /draw", {}).respond({})
        await asyncio.sleep(5)
        assert {envoy.call("POST /draw", {}, {}).server for _ in range(10)} == {3 - video.server}
        assert sum(map(envoy.directory.shared.has_requests, pool.servers)) == 1
        assert [engine.state.requests for engine in pool.engines] == [0, 0]
        video.end()
        assert not any(map(envoy.directory.shared.has_requests, pool.servers))
        assert [engine.state.requests for engine in pool.engines] == [0, 0]

    run(scenario)


def test_the_end_of_an_upload_may_be_reported_before_its_headers(run):
    async def scenario(envoy):
        envoy.add()
        envoy.report_upload("a")
        assert envoy.start("POST /draw", b"audio", content_type="audio/wav", upload_id="a").server
        assert not envoy.start("POST /draw", b"audio", content_type="audio/wav", upload_id="b").server

    run(scenario)


@pytest.mark.parametrize(("has_reports", "seconds"), [(False, SILENT_SECONDS), (True, MAX_WAIT_SECONDS)])
def test_an_upload_whose_end_is_never_reported_is_routed_in_the_end(run, has_reports, seconds):
    async def scenario(envoy):
        envoy.add()
        request = envoy.start("POST /draw", b"audio", content_type="audio/wav", upload_id="a")
        for _ in range(50):
            assert not request.server
            await asyncio.sleep(seconds / 49.5)
            if has_reports:
                envoy.report_upload("a", is_complete=False)
        assert request.server

    run(scenario)


def test_a_full_duplex_route_does_not_wait_for_the_body(run):
    async def scenario(envoy):
        envoy.add("gradio")
        headers = {"content_type": "multipart/form-data", "upload_id": "a"}
        assert envoy.start("POST /gradio_api/upload", b"file", **headers).server

    run(scenario)


def test_an_upload_gets_its_server_before_its_service_is_removed(run):
    async def scenario(envoy):
        service = envoy.add()
        request = envoy.start("POST /draw", b"audio", content_type="audio/wav", upload_id="a")
        envoy.directory.remove(service)
        assert request.server

    run(scenario)


def test_an_upload_asks_for_a_sleeping_service_from_its_headers_until_its_client_leaves(run, monkeypatch):
    async def scenario(envoy):
        service = envoy.add(servers=[], asleep=True)
        monkeypatch.setattr(type(service.pool.state), "ask_for_servers", ask := Mock())
        request = envoy.start("POST /draw", b"audio", content_type="audio/wav", upload_id="a")
        assert ask.call_count == 1
        envoy.picker.poll()
        assert ask.call_count == 2
        request.end()
        envoy.picker.poll()
        assert ask.call_count == 2

    run(scenario)


@pytest.mark.parametrize("mebibytes", [2, 8, 10, 64])
def test_uploads_leave_memory_for_small_requests(mebibytes):
    buffers = ProxyBuffers()
    buffers.capacity_bytes = 448 << 20
    assert not all(buffers.reserve(each, "a", mebibytes << 20, copies=1, is_shared=False) for each in range(300))
    assert buffers.reserve("small", "a", 100_000, copies=2, is_shared=False)
