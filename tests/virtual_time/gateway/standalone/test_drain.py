"""A stop of `serve` finishes the work, and waits when in doubt."""

import asyncio
import errno
import socket
from contextlib import closing
from types import SimpleNamespace

import pytest

from lab.clock import VirtualEventLoop
from trimtab_gateway.envoy.shutdown import DRAIN_SECONDS
from trimtab_gateway.follow_ups.bindings import Memory
from trimtab_gateway.standalone.drain import DOUBT_SECONDS, IDLE_SECONDS, EnvoyDrain
from trimtab_gateway.standalone.envoy_process import Envoy
from trimtab_gateway.standalone.handover.binding_link import BindingLink
from trimtab_gateway.standalone.stream_activity import WINDOW_SECONDS

ID = "0b5d1c7e-53a2-4f0e-9c41-7d2e8a6b3f10"
EVENTS = {"content-type": "text/event-stream"}
WORK_SECONDS = DOUBT_SECONDS + 20
POLL_SECONDS = 1.0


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


@pytest.mark.parametrize(
    ("status", "is_socket", "may_follow_task"),
    [
        pytest.param(202, False, [], id="events of an accepted task"),
        pytest.param(202, True, [], id="socket of an accepted task"),
        pytest.param(200, False, [], id="events of a quick response"),
        pytest.param(200, True, [True], id="socket of a task or a conversation"),
    ],
)
def test_a_stream_that_follows_a_task_is_work(envoy, status, is_socket, may_follow_task):
    envoy.add()
    envoy.start("POST /tasks", {}).respond({"id": ID}, status=status).end()
    exchange = envoy.start(f"GET /tasks/{ID}/events", upgrade="websocket" if is_socket else "")
    exchange.respond(status=101 if is_socket else 200, headers={} if is_socket else EVENTS, chunks=[b":"])
    assert list(envoy.picker.passive_streams.values()) == may_follow_task


def feed(every, size, start=0.0, end=DRAIN_SECONDS):
    """Return a function for the bytes that regular messages have carried until a time."""
    return lambda seconds: size * max(int((min(seconds, end) - start) // every) + 1, 0)


def heartbeats(streams, every=15, size=20):
    """Return a scene of idle streams whose heartbeats fill as many seconds as they can."""
    return {"streams": streams, "feeds": [feed(every, size, every * n / streams) for n in range(streams)]}


@pytest.fixture
def time_drain(clock, monkeypatch, tmp_path):
    """Return how long a drain takes. The streams stay open, and each other condition lasts for `WORK_SECONDS`."""
    monkeypatch.setattr("trimtab_gateway.standalone.drain.POLL_SECONDS", POLL_SECONDS)

    async def run(
        *,
        streams=0,
        requests=0,
        unsent=0,
        tasks=0,
        rx=0,
        tx=0,
        feeds=(),
        names_id=False,
        is_stop=True,
        stall=0,
        error=None,
    ):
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
                "cx_tx_bytes_total": 10**6 + int(tx * seconds) + sum(sent(loop.time() - started_at) for sent in feeds),
            }
            body = "".join(f"http.gateway.downstream_{name}: {value}\n" for name, value in stats.items())
            reader = asyncio.StreamReader()
            reader.feed_data(f"HTTP/1.1 200 OK\r\n\r\n{body}".encode())
            reader.feed_eof()
            return reader, writer

        writer = SimpleNamespace(write=len, close=lambda: None)
        engine = SimpleNamespace(state=SimpleNamespace(tasks=SimpleNamespace()))
        stopping = asyncio.Event()
        monkeypatch.setattr(asyncio, "open_unix_connection", connect)
        service = SimpleNamespace(pool=SimpleNamespace(members=SimpleNamespace(all_engines=[engine])))
        picker = SimpleNamespace(passive_streams=dict.fromkeys(range(streams), names_id), directory=[service])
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
        pytest.param(heartbeats(100), DOUBT_SECONDS, id="heartbeats that could hide a chat"),
        pytest.param(heartbeats(3, every=5), DOUBT_SECONDS, id="a few quick heartbeats"),
        pytest.param({"streams": 1, "feeds": [feed(10, 10**5)]}, DOUBT_SECONDS, id="sparse, large messages"),
        pytest.param({"streams": 1, "names_id": True}, DOUBT_SECONDS, id="a socket that may follow a task"),
        pytest.param({"requests": 1, "stall": 6}, WORK_SECONDS, id="a slow admin interface"),
        pytest.param({"error": OSError(errno.EMFILE, "")}, WORK_SECONDS, id="too many open files"),
        pytest.param({"error": ConnectionRefusedError()}, 0, id="Envoy has ended"),
        pytest.param({"stall": 2 * DRAIN_SECONDS}, DRAIN_SECONDS, id="Envoy hangs"),
    ],
)
def test_a_drain_lasts_as_long_as_the_work(time_drain, scene, seconds):
    assert time_drain(scene) == pytest.approx(seconds, abs=POLL_SECONDS)


@pytest.mark.parametrize(
    "scene",
    [
        pytest.param({"requests": 1}, id="a request that the picker has not seen"),
        pytest.param({"unsent": 1}, id="a slow download"),
        pytest.param({"tasks": 1}, id="a task"),
        pytest.param({"tx": 150}, id="tokens"),
        pytest.param({"feeds": [feed(3, 50_000, end=WORK_SECONDS)]}, id="segments of audio"),
        pytest.param({"tx": 1}, id="one byte a second"),
        pytest.param(heartbeats(3) | {"tx": 35}, id="five words a second among heartbeats"),
        pytest.param({"feeds": [feed(1, 35, IDLE_SECONDS - 2, WORK_SECONDS)]}, id="an answer that begins late"),
        pytest.param({"rx": 4000, "streams": 20}, id="speech among idle streams"),
        pytest.param({"is_stop": False}, id="a reload without a stop"),
    ],
)
def test_passive_streams_outlast_the_work(time_drain, scene):
    extra_seconds = time_drain({"streams": 1} | scene) - WORK_SECONDS
    assert IDLE_SECONDS - POLL_SECONDS <= extra_seconds <= IDLE_SECONDS + WINDOW_SECONDS


@pytest.mark.parametrize("size", [2, 1000])
@pytest.mark.parametrize("streams", [1, 3, 7])
def test_heartbeats_delay_a_stop_by_less_than_a_minute(time_drain, streams, size):
    assert IDLE_SECONDS <= time_drain(heartbeats(streams, size=size)) < 60


@pytest.mark.parametrize(
    ("scene", "reasons"),
    [
        pytest.param({"requests": 1}, ["responses in progress", "seem idle"], id="a request"),
        pytest.param({"tasks": 1}, ["tasks", "seem idle"], id="a task"),
        pytest.param({"tx": 35}, ["seem idle", "deliver data", "seem idle"], id="a chat"),
        pytest.param({"is_stop": False}, ["seem idle"], id="nothing before the stop"),
    ],
)
def test_the_log_says_what_a_stop_waits_for_and_how_to_end_it(time_drain, caplog, scene, reasons):
    caplog.set_level("INFO", "gateway")
    time_drain({"streams": 1} | scene)
    *waits, closing = caplog.messages
    assert closing.startswith("closing")
    for reason, line in zip(reasons, waits, strict=True):
        assert reason in line
        assert line.endswith("send the signal again to stop now")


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
