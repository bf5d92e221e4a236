"""Converts the keys that earlier releases stored, when the storage is opened.

Each step can be repeated, and `VERSION` is stored last. Several gateways may therefore migrate at once, and the next
one completes a migration that was interrupted. Jobs and results are not converted: `formats.py` reads each version.
"""

import json
import logging
import re
from contextlib import suppress

from redis import ResponseError

from trimtab_gateway.jobs.options import JobOptions
from trimtab_gateway.jobs.storage.index_upkeep import IndexUpkeep
from trimtab_gateway.jobs.storage.store import Storage
from trimtab_gateway.jobs.webhooks import delivery

VERSION = 1
"""The layout of the keys. Raise it with each new step."""
WEBHOOK_HOMES = "webhook_homes"
"""Names the set of the adopted homes in whose queues webhook calls may wait."""
KEYS_PER_SCAN = 10_000
"""More save round trips in a large Redis, and block it for longer."""

_KEY_OF_A_HOME = re.compile(rb"trimtab:\{([^{}]+/jobs)\}:(.*)", re.DOTALL)
_BATCH_KEYS = (b"file", b"chunks", b"batch", b"active_batches", b"webhook:")
_WEBHOOK_QUEUE_KEYS = f"queue:{delivery.QUEUE_NAME}:".encode()
# A script that writes starts with a write that needs no memory, so that a full Redis accepts it.
_MERGE_KEY = """
local call, from, to = redis.call, KEYS[1], KEYS[2]
if call('EXISTS', from) == 0 or call('RENAMENX', from, to) == 1 then return end
local kind = call('TYPE', from).ok
if kind == 'zset' then
  call('ZUNIONSTORE', to, 2, to, from)
elseif kind == 'hash' then
  call('HSET', to, unpack(call('HGETALL', from)))
end
call('UNLINK', from)
"""
_OPEN_ACTIVE_BATCHES = """
local call, active, open = redis.call, KEYS[1], KEYS[2]
local fields = call('HGETALL', active)
call('UNLINK', active)
for i = 1, #fields, 2 do call('HSETNX', open, fields[i], fields[i + 1]) end
"""
_STORE_VERSION = """
redis.call('DEL', KEYS[1])
redis.call('SET', KEYS[1], ARGV[1])
"""
_MAY_SCAN = "return not redis.acl_check_cmd or redis.acl_check_cmd('SCAN', '0')"
"""Asks without leaving a denial in the ACL's log. Redis 6 cannot be asked."""

log = logging.getLogger("gateway")


async def migrate(storage: Storage, options: JobOptions) -> None:
    """Bring the keys to `VERSION`, which takes one read if they have it. May raise `RedisError`."""
    version_key = storage.key("version")
    if int(await storage.redis.get(version_key) or 0) >= VERSION:
        return
    if options.state_dir:
        await _adopt_other_homes(storage, options.home)
    await storage.redis.eval(_OPEN_ACTIVE_BATCHES, 2, storage.key("active_batches"), storage.key("open_batches"))
    await storage.add_to_set("owners", {"", *await _read_batch_owners(storage), *await _search_owners(storage)})
    await _index_queues(storage)
    await storage.redis.eval(_STORE_VERSION, 1, version_key, VERSION)


async def _adopt_other_homes(storage: Storage, own_home: str) -> None:
    """Take over what 0.6.0 has stored in a private Redis under the name of a `--policy`.

    Its queues keep their name. Each of its files, batches and subscriptions moves in one atomic step.
    """
    homes = set()
    async for key in storage.redis.scan_iter(match="trimtab:{*/jobs}:*", count=KEYS_PER_SCAN):
        match = _KEY_OF_A_HOME.fullmatch(key)
        if match is None or (home := match[1].decode()) == own_home:
            continue
        if home not in homes:
            homes.add(home)
            await storage.add_to_set(storage.queue_set_name, {home})
            log.info("jobs: also serving what was stored as %s", home)
        if match[2].startswith(_WEBHOOK_QUEUE_KEYS):
            await storage.add_to_set(WEBHOOK_HOMES, {home})
        if match[2].startswith(_BATCH_KEYS):
            await storage.redis.eval(_MERGE_KEY, 2, key, storage.key("").encode() + match[2])


async def _read_batch_owners(storage: Storage) -> set[str]:
    """Return the owners of the open batches, which needs no permission to scan."""
    batch_ids = await storage.redis.hkeys(storage.key("open_batches"))
    owners = [await storage.redis.hget(storage.key("batch", each.decode()), "owner") for each in batch_ids]
    return {json.loads(owner) for owner in owners if owner}


async def _search_owners(storage: Storage) -> set[str]:
    """Find the owners of files and batches by the names of their indexes, since 0.6.0 kept no set of them."""
    with suppress(ResponseError):  # a proxy, or the ACL of Redis 6
        if await storage.redis.eval(_MAY_SCAN, 1, storage.key("owners")):
            keys = storage.redis.scan_iter(match=storage.key("*_index", "*"), count=KEYS_PER_SCAN, _type="zset")
            return {key.decode().removeprefix(storage.key("")).partition(":")[2] async for key in keys}
    log.info("jobs: Redis refuses SCAN, so if 0.6.0 has used it, admin's lists omit tenants with no work since then")
    return set()


async def _index_queues(storage: Storage) -> None:
    """Index the queues that have never had an index. `IndexUpkeep` completes a partial one in the background."""
    for policy in await storage.list_queues():
        progress = await storage.index(policy).read_progress()
        if progress.arrivals and not progress.seen:
            await IndexUpkeep(storage, policy).backfill(progress)
