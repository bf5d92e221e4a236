"""What the private Redis's append-only file keeps of erased jobs."""

import asyncio
from contextlib import suppress
from types import SimpleNamespace

import pytest
from redis.asyncio import Redis
from support.redis_lab import RedisServer, until

from trimtab_gateway.jobs.storage.bodies import Bodies


def is_on_disk(folder, text):
    with suppress(FileNotFoundError):  # a rewrite is just ending
        return any(text in path.read_bytes() for path in folder.rglob("appendonly.aof*"))
    return True


@pytest.mark.parametrize("is_private", [True, False], ids=["private", "shared"])
def test_erased_data_leaves_only_the_private_redis_file_within_an_hour(tmp_path, monkeypatch, is_private):
    async def play(server):
        loop = asyncio.get_running_loop()
        async with Redis(port=server.port, protocol=2) as redis:
            database = SimpleNamespace(redis=redis, list_nodes=lambda: [redis], key=lambda *parts: ":".join(parts))
            bodies = Bodies(database, str(tmp_path) if is_private else "")
            await bodies.watch_room()
            for prompt in (b"first secret", b"second secret"):
                await redis.set("job", prompt)
                await redis.delete("job")
                assert is_on_disk(tmp_path, prompt)
                monkeypatch.setattr(loop, "time", lambda now=loop.time: now() + 3000)
                for _ in range(3):
                    await bodies.watch_room()
                with server.client() as client:
                    until(lambda: not client.info()["aof_rewrite_in_progress"])
                if is_private:
                    until(lambda prompt=prompt: not is_on_disk(tmp_path, prompt))
            return (await redis.info())["aof_rewrites"]

    with RedisServer(tmp_path, "--appendonly", "yes", "--appendfsync", "always") as server:
        assert asyncio.run(play(server)) == (2 if is_private else 0)
