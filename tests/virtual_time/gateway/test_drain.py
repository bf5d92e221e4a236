"""A stop of `serve` finishes the work, and waits for nothing else."""

import asyncio
import errno
import socket
from contextlib import closing
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from lab.clock import VirtualEventLoop
from trimtab_gateway.envoy.shutdown import DRAIN_SECONDS
from trimtab_gateway.request.open_streams import IDLE_SECONDS
from trimtab_gateway.standalone.drain import EnvoyDrain
from trimtab_gateway.standalone.envoy_process import Envoy
from trimtab_gateway.standalone.handover.binding_link import BindingLink
from trimtab_gateway.state.bindings import Memory

ID = "0b5d1c7e-53a2-4f0e-9c41-7d2e8a6b3f10"
EVENTS = {"content-type": "text/event-stream"}
WORK_SECONDS = 8.0


@pytest.mark.parametrize(
    ("profile", "line", "response", "is_passive"),
    [
        pytest.param("http", f"GET /ws?clientId={ID}", None, True, id="socket with an id"),
        pytest.param("http", "GET /transcribe", None, False, id="socket that counts as work"),
        pytest.param("http", "GET /generate", EVENTS, False, id="events that count as work"),
        pytest.param("gradio", "GET /gradio_api/heartbeat/abc", EVENTS, True, id="heartbeat"),
        pytest.param("gradio", "GET /gradio_api/queue/data", EVENTS, False, id="awaits a task"),
        pytest.param("gradio", "GET /assets/video", {}, False, id="download"),
        pytest.param("gradio", "POST /gradio_api/reset", EVENTS, False, id="answer to a POST"),
    ],
)
def test_only_open_streams_that_are_not_work_are_passive(envoy, profile, line, response, is_passive):
    envoy.add(profile)
    exchange = envoy.start(line, upgrade="websocket" if response is None else "")
    assert not envoy.picker.passive_streams
    exchange.respond(status=101 if response is None else 200, headers=response, chunks=[b":"])
    assert len(envoy.picker.passive_streams) == is_passive
    exchange.end()
    assert not envoy.picker.passive_streams


@pytest.fixture
def time_drain(clock, monkeypatch, tmp_path):
    """Return how long a drain takes. The streams stay open, and each other condition lasts for `WORK_SECONDS`."""

    async def run(*, streams=0, requests=0, unsent=0, tasks=0, rx=0, tx=0, is_stop=True, stall=0, error=None):
        loop = asyncio.get_running_loop()
        started_at = loop.time()

        async def connect(_):
            await asyncio.sleep(started_at + stall - loop.time())
            seconds = min(loop.time() - started_at, WORK_SECONDS)
            is_working = seconds < WORK_SECONDS
            if error and is_working:
                raise error
            engine.state.tasks.own = tasks * is_working
            if is_stop or not is_working:
                stopping.set()
            stats = {
                "rq_active": streams + requests * is_working,
                "cx_tx_bytes_buffered": unsent * is_working,
                "cx_rx_bytes_total": 10**6 + int(rx * seconds),
                "cx_tx_bytes_total": 10**6 + int(tx * seconds),
            }
            body = "".join(f"http.gateway.downstream_{name}: {value}\n" for name, value in stats.items())
            reader = asyncio.StreamReader()
            reader.feed_data(f"HTTP/1.1 200 OK\r\n\r\n{body}".encode())
            reader.feed_eof()
            return reader, writer

        writer = Mock()
        engine = Mock()
        stopping = asyncio.Event()
        monkeypatch.setattr(asyncio, "open_unix_connection", connect)
        picker = SimpleNamespace(passive_streams=range(streams), directory=[Mock(pool=Mock(all_engines=[engine]))])
        await EnvoyDrain(Envoy("envoy", tmp_path, ""), picker, stopping).wait()
        return loop.time() - started_at

    with closing(VirtualEventLoop(clock)) as loop:
        yield lambda scene: loop.run_until_complete(run(**scene))


@pytest.mark.parametrize(
    ("scene", "seconds"),
    [
        pytest.param({}, 0, id="nothing is open"),
        pytest.param({"tasks": 1}, 0, id="a task without a listener"),
        pytest.param({"requests": 1}, WORK_SECONDS, id="a request"),
        pytest.param({"unsent": 1}, WORK_SECONDS, id="a slow download"),
        pytest.param({"streams": 1}, IDLE_SECONDS, id="a silent stream"),
        pytest.param({"streams": 100, "tx": 300}, IDLE_SECONDS, id="heartbeats"),
        pytest.param({"requests": 1, "stall": 6}, WORK_SECONDS, id="a slow admin interface"),
        pytest.param({"error": OSError(errno.EMFILE, "")}, WORK_SECONDS, id="too many open files"),
        pytest.param({"error": ConnectionRefusedError()}, 0, id="Envoy has ended"),
        pytest.param({"stall": 2 * DRAIN_SECONDS}, DRAIN_SECONDS, id="Envoy hangs"),
    ],
)
def test_a_drain_lasts_as_long_as_the_work(time_drain, scene, seconds):
    assert time_drain(scene) == pytest.approx(seconds, abs=0.1)


@pytest.mark.parametrize(
    "scene",
    [
        pytest.param({"requests": 1}, id="a request that the picker has not seen"),
        pytest.param({"unsent": 1}, id="a slow download"),
        pytest.param({"tasks": 1}, id="a task"),
        pytest.param({"tx": 150}, id="tokens"),
        pytest.param({"rx": 1000, "streams": 1000}, id="speech among idle streams"),
        pytest.param({"is_stop": False}, id="a reload without a stop"),
    ],
)
def test_passive_streams_outlast_the_work(time_drain, scene):
    assert WORK_SECONDS < time_drain({"streams": 1} | scene) <= WORK_SECONDS + IDLE_SECONDS + 0.1


def test_a_successor_passes_on_its_stop(clock):
    stopped = []

    async def run():
        old_end, new_end = socket.socketpair()
        old = BindingLink(old_end, Memory(), lambda: stopped.append("old"))
        new = BindingLink(new_end, Memory(), lambda: stopped.append("new"))
        async with asyncio.TaskGroup() as group:
            group.create_task(old.run())
            successor = group.create_task(new.run())
            await new.copied.wait()
            assert not stopped
            new.announce_stop()
            successor.cancel()

    with closing(VirtualEventLoop(clock)) as loop:
        loop.run_until_complete(run())
    assert stopped == ["old"]
