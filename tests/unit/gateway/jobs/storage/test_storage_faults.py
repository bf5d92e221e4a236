"""A private Redis that loads, exits or runs out of disk, and the stored form of headers."""

import asyncio
import json
import shutil
from contextlib import closing, suppress
from hashlib import sha256
from itertools import pairwise
from random import Random
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import pytest
from multidict import CIMultiDict
from redis import exceptions as redis_errors

from lab.clock import VirtualEventLoop
from trimtab_gateway.jobs.api.availability import Availability
from trimtab_gateway.jobs.errors import ApiError
from trimtab_gateway.jobs.formats import RESULT_HEAD_BYTES, StoredRequest, StoredResponse
from trimtab_gateway.jobs.storage import private_redis
from trimtab_gateway.jobs.storage import room as room_module
from trimtab_gateway.jobs.storage.room import Room, Usage, Work
from trimtab_gateway.runtime.child_process import STABLE_SECONDS, SupervisedChild
from trimtab_gateway.server import PickerServer

MB = 1_000_000


@pytest.fixture
def run(clock):
    with closing(VirtualEventLoop(clock)) as loop:
        yield loop.run_until_complete


async def call(availability, method="POST", path="/generate"):
    try:
        return await availability.guard(SimpleNamespace(method=method, path=path), AsyncMock(return_value="served"))
    except ApiError as error:
        return f"{error.status} {error}"


@pytest.mark.parametrize(
    ("error", "outage_seconds", "answer", "wait_seconds"),
    [
        pytest.param(redis_errors.BusyLoadingError, 8, "served", 8, id="a short load"),
        pytest.param(redis_errors.BusyLoadingError, 60, "503 Redis is loading", 10, id="a long load"),
        pytest.param(redis_errors.ConnectionError, 1, "served", 1, id="Redis listens late"),
        pytest.param(redis_errors.ConnectionError, 60, "log says why", 3, id="Redis keeps exiting"),
    ],
)
def test_a_call_at_the_start_waits_briefly_for_the_storage(run, clock, error, outage_seconds, answer, wait_seconds):
    started_at = clock.monotonic()

    async def prepare():
        if clock.monotonic() - started_at < outage_seconds:
            raise error

    async def scene():
        availability = Availability(asyncio.Event())
        opening = asyncio.create_task(availability.open(prepare))
        assert answer in await call(availability)
        assert clock.monotonic() - started_at == pytest.approx(wait_seconds, abs=0.3)
        assert await opening
        assert await call(availability) == "served"

    run(scene())


def test_a_shutdown_refuses_new_work_but_lets_clients_read_and_cancel(run):
    stop = asyncio.Event()
    availability = Availability(stop)
    run(availability.open(AsyncMock()))
    stop.set()
    assert "503 The gateway is shutting down" in run(call(availability))
    for request in (("GET", "/trimtab/jobs/1"), ("DELETE", "/trimtab/jobs/1"), ("POST", "/v1/batches/1/cancel")):
        assert run(call(availability, *request)) == "served"
    assert not run(Availability(stop).open(AsyncMock(side_effect=redis_errors.ConnectionError)))


@pytest.mark.parametrize(("signals_at", "ends_at"), [([5], 105), ([5, 9], 9)], ids=["one signal", "two signals"])
def test_the_balancer_stops_after_its_jobs_or_at_a_second_signal(run, clock, signals_at, ends_at):
    server = MagicMock()
    server.directory.shared.jobs.drain = lambda: asyncio.sleep(100)
    stop = asyncio.Event()
    started_at = clock.monotonic()

    async def scene():
        for seconds in signals_at:
            asyncio.get_running_loop().call_later(seconds, stop.set)
        await PickerServer.drain_jobs_after(server, stop)

    run(scene())
    assert clock.monotonic() - started_at == pytest.approx(ends_at, abs=0.01)
    assert stop.is_set() == (len(signals_at) == 2)


def test_restarts_back_off_until_a_run_is_stable_and_each_exit_is_explained(run, clock, caplog):
    lifetimes = [0] * 7 + [STABLE_SECONDS + 1, 0, 1000]
    runs = []

    def start():
        ends_at = clock.monotonic() + lifetimes[len(runs)]
        runs.append((clock.monotonic(), ends_at))
        return MagicMock(returncode=1, poll=lambda: 1 if clock.monotonic() >= ends_at else None)

    with suppress(TimeoutError):
        run(asyncio.wait_for(SupervisedChild("Redis", start, AsyncMock(return_value="Why")).supervise(), 200))
    pauses = [later[0] - earlier[1] for earlier, later in pairwise(runs)]
    assert pauses == pytest.approx([0.5, 1, 2, 4, 8, 15, 15, 0.5, 1], abs=0.1)
    messages = caplog.messages
    assert messages.pop(7) == "Redis has kept running since its restart"
    assert [message.endswith(". Why") for message in messages] == [True] * 9


@pytest.fixture
def redis(tmp_path, monkeypatch):
    monkeypatch.setattr(shutil, "which", lambda name: f"/bin/{name}")
    return private_redis.PrivateRedis(tmp_path, MB)


@pytest.mark.parametrize(
    ("messages", "advice"),
    [
        pytest.param("Bad file format reading the append only file", "`redis-check-aof --fix /", id="zeros"),
        pytest.param("Can't handle RDB format version 12\nAOF loading aborted", "A newer server", id="newer Redis"),
        pytest.param("Error writing to the AOF file: No space left on device\nExiting", "free space", id="full disk"),
        pytest.param("Short write\nCan't recover from AOF write error. Exiting...", "free space", id="a short write"),
        pytest.param("Can't open the AOF: Permission denied", "redis.log", id="no damage"),
    ],
)
def test_an_exit_names_the_next_step(redis, messages, advice):
    assert advice in redis.advise(messages)


def test_data_of_valkey_is_not_taken_for_damage_and_goes_to_valkey_if_that_is_installed(redis, tmp_path, monkeypatch):
    (tmp_path / "appendonlydir").mkdir()
    (tmp_path / "appendonlydir/appendonly.aof.1.base.rdb").write_bytes(b"VALKEY080")
    assert "install that version of valkey-server" in redis.advise("Bad file format reading the append only file")
    monkeypatch.setattr(private_redis, "start_shared_child", lambda command, _, **__: (command, -1))
    command = redis.start()
    assert (command[0], "--appenddirname" in command) == ("/bin/valkey-server", True)
    assert asyncio.run(redis.explain_exit()) == "It logged nothing"


def test_the_reserve_is_given_up_on_a_full_disk_and_restored_later(redis, tmp_path, monkeypatch):
    for free_bytes, is_held in ((100 * MB, True), (0, False), (private_redis.RESERVE_BYTES, False), (100 * MB, True)):
        monkeypatch.setattr(shutil, "disk_usage", MagicMock(return_value=SimpleNamespace(free=free_bytes)))
        redis.adjust_reserve()
        assert (tmp_path / "reserve").exists() == is_held


@pytest.fixture
def measured_disk(run, monkeypatch):
    def measure(free_mb, data_mb, client=None):
        usage = Usage(disk_free_bytes=free_mb * MB, disk_bytes=100 * MB, data_bytes=data_mb * MB)
        monkeypatch.setattr(room_module, "read_usage", AsyncMock(return_value=usage))
        made = Room(SimpleNamespace(redis=client), "state")
        run(made.measure())
        return made

    return measure


def test_the_room_excludes_a_copy_of_redis_and_all_writes_since_the_reading(measured_disk):
    room = measured_disk(free_mb=43, data_mb=20)
    assert room.has_room(Work.RESULT, 20 * MB)
    with room.reserve(10 * MB):
        assert not room.has_room(Work.RESULT, 11 * MB)
    room.count_record(2 * MB)
    assert (room.has_room(Work.RESULT, 5 * MB), room.has_room(Work.RESULT, 6 * MB)) == (True, False)


@pytest.mark.parametrize(
    ("free_mb", "data_mb", "base_mb", "file_mb", "rewrites"),
    [
        pytest.param(10, 1, 0, 40, 1, id="mostly history"),
        pytest.param(10, 1, 40, 40.1, 1, id="deleted since the last rewrite"),
        pytest.param(45, 40, 40, 40.1, 0, id="nothing to gain"),
        pytest.param(10, 20, 0, 40, 0, id="the copy would fill the disk"),
    ],
)
def test_redis_rewrites_its_file_if_that_frees_space(run, measured_disk, free_mb, data_mb, base_mb, file_mb, rewrites):
    client = AsyncMock(**{"info.return_value": {"aof_base_size": base_mb * MB, "aof_current_size": file_mb * MB}})
    room = measured_disk(free_mb, data_mb, client)
    run(room.compact())
    run(room.compact())
    assert client.bgrewriteaof.await_count == rewrites


@pytest.mark.parametrize("size", [0, 9000, 16_300, 64_000])
def test_all_headers_are_kept_in_a_result_that_0_6_0_reads_or_refuses(size):
    value = Random(size).randbytes(size // 2).hex()
    headers = CIMultiDict([("content-type", "image/png"), ("Link", "é} "), ("Link", value)])
    result = StoredResponse(200, headers, b" a\nb}", "cut").pack()
    assert StoredResponse.unpack(result) == StoredResponse(200, headers, b" a\nb}", "cut")
    assert not StoredResponse.unpack(result[:RESULT_HEAD_BYTES]).is_success
    head = json.loads(result[:RESULT_HEAD_BYTES].partition(b"\n")[0])
    assert head["headers"] == {"Content-Type": "image/png"}
    assert (head["version"] == 1) == (result.partition(b"\n")[2] == b" a\nb}") == (size <= 9000)


def test_a_request_has_the_digest_of_0_6_0_whatever_its_origin():
    payload = b'{"version":1,"target":"/a","headers":{},"webhook":""}\nbody'
    assert StoredRequest("/a", {}, b"body", origin="https://a.example").digest == sha256(payload).hexdigest()[:16]


def test_the_private_redis_frees_expired_results_in_the_background(redis, monkeypatch):
    start_child = MagicMock(side_effect=ChildProcessError)
    monkeypatch.setattr(private_redis, "start_shared_child", start_child)
    with pytest.raises(ChildProcessError):
        redis.start()
    assert "--lazyfree-lazy-expire yes" in " ".join(start_child.call_args.args[0])
