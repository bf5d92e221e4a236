"""Detects gateways of release 0.7.0 or earlier on a shared Redis, which can read a body only inside its job.

They do not announce themselves, and the ACL forbids CLIENT LIST. But five times a second, they acknowledge every id in
a queue's set of ended jobs. Later releases keep a marker in that set, so its disappearance shows an earlier one.
"""

from __future__ import annotations

from trimtab_gateway.jobs.storage.body_store import Database

MARKER = "release_probe"
PRESENCE_SECONDS = 10
"""How long an earlier release counts as present. Longer covers its restarts, and keeps large bodies in scripts."""
_PROBE = """
local ended, has_probed, is_present = unpack(KEYS)
redis.call('SREM', ended, '') -- after a write that needs no memory, Redis allows others at maxmemory
if redis.call('SADD', ended, ARGV[1]) == 1 and not redis.call('SET', has_probed, '', 'NX') then
  redis.call('SET', is_present, '', 'EX', ARGV[2])
end
return redis.call('EXISTS', is_present)
"""


async def probe_for_earlier_release(database: Database, policy: str) -> bool:
    """Restore a queue's marker, and return whether an earlier release recently removed it. May raise `RedisError`."""
    queue_keys = database.jobs(policy).protocol.keys
    keys = (queue_keys.ended, f"{queue_keys.prefix}:has_probed", f"{queue_keys.prefix}:earlier_release")
    return bool(await database.client(policy).eval(_PROBE, len(keys), *keys, MARKER, PRESENCE_SECONDS))
