"""Submissions to a Redis that would lose them in a crash."""

import asyncio

import pytest
from support.job_desk import open_desk
from support.redis_lab import RedisServer, until

from trimtab_gateway.jobs.storage import durability

REFUSED = "storage_not_durable"


@pytest.fixture
def stock(tmp_path):
    with RedisServer(tmp_path / "first", "--repl-diskless-sync-delay", "0") as server, server.client() as server.admin:
        yield server


def submit(server, key=None, *, allows=False):
    async def run():
        async with open_desk(server.url, allows_volatile_redis=allows) as desk:
            return await desk.submit(key=key)

    return asyncio.run(run())


def test_a_stock_redis_is_refused_with_the_remedy_which_works_at_once(stock, caplog):
    async def run():
        async with open_desk(stock.url, allows_volatile_redis=False) as desk:
            assert (await desk.submit(), await desk.states()) == (REFUSED, {})
            stock.admin.config_set("appendonly", "yes")
            assert (await desk.submit()).startswith("job_")

    asyncio.run(run())
    assert "--jobs-allow-volatile-redis" in caplog.text


def test_the_flag_accepts_the_risk_and_its_jobs_can_be_found_again_without_it(stock):
    job = submit(stock, "a", allows=True)
    assert job.startswith("job_")
    assert (submit(stock, "a"), submit(stock, "b")) == (job, REFUSED)


def test_a_denied_info_only_causes_a_warning(stock, caplog):
    stock.admin.execute_command("ACL", "SETUSER", "default", "-info")
    assert submit(stock).startswith("job_")
    assert "a crash may lose jobs" in caplog.text


def test_a_replica_suffices_and_a_failover_only_causes_a_warning_even_in_a_new_gateway(stock, tmp_path, caplog):
    with RedisServer(tmp_path / "second", "--replicaof", "127.0.0.1", str(stock.port)) as replica:
        with replica.client() as client:
            until(lambda: client.info()["master_link_status"] == "up")
            assert submit(stock).startswith("job_")
            assert "a crash may lose jobs" not in caplog.text
            client.execute_command("REPLICAOF", "NO", "ONE")
        until(lambda: not stock.admin.info()["connected_slaves"])
        assert [submit(each)[:4] for each in (replica, stock)] == ["job_"] * 2
    assert caplog.text.count("has lost its replica") == 2


def test_a_replica_is_remembered_although_redis_has_restarted_without_it(stock, tmp_path):
    async def run():
        async with open_desk(stock.url, allows_volatile_redis=False) as desk:
            with RedisServer(tmp_path / "second", "--replicaof", "127.0.0.1", str(stock.port)):
                until(lambda: stock.admin.info()["connected_slaves"])
                await desk.storage.durability.measure("serve/jobs")
            stock.kill()
            (stock.folder / "dump.rdb").unlink(missing_ok=True)
            stock.start()
            return await desk.storage.durability.measure("serve/a")

    assert asyncio.run(run()) is durability.Risk.REPLICA_LOST
