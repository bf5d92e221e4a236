"""The ids of new jobs. Without API keys, an id is the only protection of its result, so it must be unpredictable."""

import hmac
import secrets
from hashlib import sha256

from trimtab_gateway.jobs.storage.store import Storage

ID_BYTES = 16


def random_id() -> str:
    """Return the id of a job without an `Idempotency-Key`."""
    return _format(secrets.token_bytes(ID_BYTES))


async def ids_for_key(storage: Storage, key: str) -> list[str]:
    """Return the id for an `Idempotency-Key`, and then the plain hash under which releases up to 0.7.0 stored it."""
    name = storage.key("id_secret")
    while (secret := await storage.redis.get(name)) is None:  # all gateways use the first that is stored
        await storage.redis.set(name, secrets.token_hex(), nx=True)
    encoded = key.encode(errors="surrogateescape")
    return [_format(hmac.digest(secret, encoded, "sha256")), _format(sha256(encoded).digest())]


def _format(digest: bytes) -> str:
    """Return the id with these bytes."""
    return f"job_{digest[:ID_BYTES].hex()}"
