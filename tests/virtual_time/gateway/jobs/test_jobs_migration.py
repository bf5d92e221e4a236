"""Opening a store with the keys of release 0.6.0, on a real Redis."""

import asyncio
from contextlib import AsyncExitStack, suppress
from functools import wraps
from itertools import count
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from redis import exceptions as redis_errors

from trimtab.queue import Request
from trimtab_common.settings import Settings, Url
from trimtab_gateway.jobs import migration, process
from trimtab_gateway.jobs.batches.store import BatchStore
from trimtab_gateway.jobs.errors import STORAGE_ERRORS
from trimtab_gateway.jobs.options import JobOptions
from trimtab_gateway.jobs.storage.store import Storage

ACL = Path(__file__).parents[4] / "manifests/redis/users.acl"
HOME = "serve/jobs"
OTHER_HOME = "shop/jobs"
JOB = f"job_{1:032x}@ann"
MIGRATED = {
    "files": ["file-1", "file-2", "file-3"],
    "batches": {"batch_1": 5, "batch_2": 7},
    "queues": [OTHER_HOME],
    "webhook homes": {OTHER_HOME},
    "jobs": [JOB],
}


class Rig:
    def __init__(self, url, admin, folder):
        self.url = url
        self.admin = admin
        self.folder = folder
        self.stack = AsyncExitStack()

    def gateway(self, **changes):
        """Return the arguments of `migrate` for a new gateway."""
        defaults = {"settings": Settings(redis_url=Url(self.url)), "home": HOME, "state_dir": str(self.folder)}
        options = JobOptions(**defaults | changes)
        storage = Storage(options)
        for policy in (options.home, OTHER_HOME):
            self.stack.push_async_callback(storage.client(policy).connection_pool.disconnect)
        self.stack.push_async_callback(storage.jobs(OTHER_HOME).close)
        return storage, options

    def store_record(self, home, kind, record_id, owner):
        fields = {"version": 1, "id": f'"{record_id}"', "owner": f'"{owner}"'}
        self.admin.hset(f"trimtab:{{{home}}}:{kind}:{record_id}", mapping=fields)
        self.admin.zadd(f"trimtab:{{{home}}}:{kind}_index:{owner}", {record_id: 0})

    async def store_two_homes(self):
        self.admin.flushall()
        self.store_record(HOME, "file", "file-1", "ann")
        self.store_record(OTHER_HOME, "file", "file-2", "ann")
        self.store_record(OTHER_HOME, "file", "file-3", "bob")
        self.admin.hset(f"trimtab:{{{HOME}}}:active_batches", "batch_1", 5)
        self.admin.hset(f"trimtab:{{{OTHER_HOME}}}:active_batches", "batch_2", 7)
        self.admin.hset(f"trimtab:{{{OTHER_HOME}}}:queue:webhooks:counters", "arrivals", 1)
        storage, _ = self.gateway()
        await storage.jobs(OTHER_HOME).enqueue_many([Request(b"{}", JOB)])

    async def read(self):
        storage, _ = self.gateway()
        return {
            "files": await list_for_admin(storage, "file"),
            "batches": await BatchStore(storage, 60).read_active(),
            "queues": await storage.list_queues(),
            "webhook homes": await storage.read_set(migration.WEBHOOK_HOMES),
            "jobs": [row.queue_id for row in await storage.index(OTHER_HOME).read_rows([JOB])],
        }


async def list_for_admin(storage, kind):
    return [record["id"] async for record in BatchStore(storage, 60).scan(kind, None, "", is_ascending=True)]


@pytest.fixture
def rig(virtual_redis, tmp_path):
    with virtual_redis.client() as admin:
        yield Rig(virtual_redis.url, admin, tmp_path)
        admin.config_set("maxmemory", 0)
        admin.acl_deluser("gateway")


def with_old_keys(test):
    async def play(rig, fixtures):
        async with asyncio.timeout(60), rig.stack:
            await rig.store_two_homes()
            await test(rig, **fixtures)

    @wraps(test)
    def run(rig, **fixtures):
        asyncio.run(play(rig, fixtures))

    return run


def fail_from_command(storage, number):
    """Cut a gateway off from Redis before one of its commands."""
    numbers = count()
    for client in map(storage.client, (HOME, OTHER_HOME)):

        async def execute(*arguments, send=client.execute_command, **options):
            if next(numbers) >= number:
                raise redis_errors.ConnectionError
            return await send(*arguments, **options)

        client.execute_command = execute


@pytest.mark.parametrize("gateways", [1, 2], ids=["alone", "two at once"])
@with_old_keys
async def test_everything_is_listed_after_the_migration(rig, gateways):
    await asyncio.gather(*(migration.migrate(*rig.gateway()) for _ in range(gateways)))
    assert await rig.read() == MIGRATED


@with_old_keys
async def test_a_full_redis_is_migrated(rig):
    rig.admin.config_set("maxmemory", 1)
    await migration.migrate(*rig.gateway())
    assert await rig.read() == MIGRATED


@with_old_keys
async def test_the_next_gateway_completes_a_migration_that_ended_at_any_command(rig):
    for number in count():
        await rig.store_two_homes()
        storage, options = rig.gateway()
        fail_from_command(storage, number)
        with suppress(*STORAGE_ERRORS):
            await migration.migrate(storage, options)
            break
        await migration.migrate(*rig.gateway())
        assert await rig.read() == MIGRATED, number
    assert number > 10


@with_old_keys
async def test_the_jobs_process_migrates_once_redis_is_back(rig, monkeypatch):
    storage, options = rig.gateway()
    get = storage.redis.get

    async def fail_once(_key):
        storage.redis.get = get
        raise redis_errors.ConnectionError

    storage.redis.get = fail_once
    monkeypatch.setattr(process, "Storage", lambda _: storage)
    monkeypatch.setattr(process, "Gateway", lambda *_: AsyncMock(queues={}))
    service = process.JobService(options, asyncio.Event())
    assert await service._availability.open(service._prepare)
    assert service._webhook_homes == {HOME, OTHER_HOME}
    assert await rig.read() == MIGRATED


@pytest.mark.parametrize("version", [migration.VERSION, migration.VERSION + 1], ids=["current", "later"])
@with_old_keys
async def test_a_migrated_store_opens_with_one_read_and_lists_without_a_scan(rig, version):
    storage, options = rig.gateway()
    await migration.migrate(storage, options)
    rig.admin.incrby(storage.key("version"), version - migration.VERSION)
    rig.admin.config_resetstat()
    await migration.migrate(storage, options)
    assert {name for name in rig.admin.info("commandstats") if "config" not in name} == {"cmdstat_get"}
    assert await rig.read() == MIGRATED
    assert "cmdstat_scan" not in rig.admin.info("commandstats")


@with_old_keys
async def test_the_shipped_acl_denies_nothing_and_open_batches_are_listed(rig):
    (rules,) = (line.split()[2:] for line in ACL.read_text().splitlines() if line.startswith("user gateway "))
    rig.admin.execute_command("ACL", "SETUSER", "gateway", "reset", *rules)
    rig.admin.acl_log_reset()
    settings = Settings(redis_url=Url(rig.url.replace("//", "//gateway:GATEWAY-PASSWORD@")))
    storage, options = rig.gateway(settings=settings, home="models/_jobs", state_dir="")
    rig.store_record(options.home, "batch", "batch_3", "ann")
    rig.store_record(options.home, "file", "file-4", "")
    rig.admin.hset(storage.key("active_batches"), "batch_3", 1)
    await migration.migrate(storage, options)
    assert [await list_for_admin(storage, kind) for kind in ("batch", "file")] == [["batch_3"], ["file-4"]]
    assert rig.admin.exists(storage.key("version"))
    assert rig.admin.acl_log() == []
