"""The protocol with which clients share their prefix records through a capped Redis stream. This module does no I/O.

Records are exchanged in batches, together with the heartbeat. A new client reads the whole log, and so starts warm.
A record is one line, `client kind hashes endpoint`, and holds only keyed hashes.
"""

import logging
import math
from hashlib import sha1
from importlib.resources import files
from typing import Any

from trimtab._outage_log import OutageLog
from trimtab._project import DOCS
from trimtab.balancer.prefix_router import Record
from trimtab.balancer.prompt import BLOCK_ENDS, HASH_CHARACTERS
from trimtab.balancer.selector import Selector
from trimtab.contract import Keys

log = logging.getLogger("trimtab.balancer")

LOG_LENGTH = 20_000
"""Records that Redis keeps. More warm a new client further, and cost memory in Redis."""
LOG_TTL_SECONDS = 24 * 3600
"""Time after the last record at which the log and the salt expire."""
BATCH_SIZE = 200
"""Records that are written, and read, in one call. It bounds how long a call blocks Redis and the picker."""
DELIVERIES_PER_SECOND = 4000.0
"""Budget for announcements, each of which reaches every client. A few clients can announce every request."""
READ_SECONDS = 1.0
"""An active client reads the log, and may announce, at least this often."""
RETRY_SECONDS = 10.0
"""Pause after Redis has rejected an exchange."""

SCRIPT = files("trimtab.balancer").joinpath("prefix_log.lua").read_text(encoding="utf-8")
SHA = sha1(SCRIPT.encode(), usedforsecurity=False).hexdigest()

_START = "0-0"
_PROMPT = "p"
_RETRACTED = "x"
_RESPONSE = "r"
_RESET = "c"
_MAX_HASHES_CHARACTERS = HASH_CHARACTERS * len(BLOCK_ENDS)
_MAX_RESPONSE_CHARACTERS = 16


class PrefixLog:
    """One client's side of the protocol: it decides when to exchange, builds the arguments and applies the replies.

    Attributes:
        has_news: whether the log may hold records that this client has not read.
        is_behind: whether the last exchange left records to read or write, so that the next one is due at once.
        is_rejected: whether Redis rejected the last exchange.
    """

    def __init__(self, selector: Selector, keys: Keys, client: str) -> None:
        self._selector = selector
        self._keys = keys
        self._client = client[:8]
        self._cursor = _START
        self._picks = 0
        self._outage_log = OutageLog(log)
        self._announced_at = self._exchanged_at = self._retry_at = -math.inf
        self.has_news = True
        self.is_behind = False
        self.is_rejected = False

    def is_own_announcement(self, data: str | bytes) -> bool:
        """Return whether a message on the log's channel came from this client."""
        return _text(data) == self._client

    def is_due(self, *, is_active: bool) -> bool:
        """Return whether to exchange records now. An active client also reads regularly, to miss nothing."""
        router = self._selector.prefixes
        now = self._selector.clock()
        if not router.enabled or now < self._retry_at:
            return False
        has_picked = bool(router.unsent) or self._selector.picks != self._picks
        return self.has_news or has_picked or (is_active and now - self._exchanged_at >= READ_SECONDS)

    def arguments(self, clients: int) -> tuple[Any, ...]:
        """Build the script's key count, KEYS and ARGV, taking a batch of the unsent records for this many clients."""
        router = self._selector.prefixes
        now = self._selector.clock()
        self._exchanged_at = now
        self.has_news = self.is_behind = False
        lines = [self._format(router.unsent.popleft()) for _ in range(min(len(router.unsent), BATCH_SIZE))]
        has_picked = bool(lines) or self._selector.picks != self._picks
        self._picks = self._selector.picks
        channel = ""
        announce_seconds = min(clients * clients / DELIVERIES_PER_SECOND, READ_SECONDS) if clients > 1 else READ_SECONDS
        if has_picked and now - self._announced_at >= announce_seconds:
            channel = self._keys.prefixes_changed
            self._announced_at = now
        keys = (self._keys.prefixes, self._keys.prefix_salt)
        limits = (BATCH_SIZE, LOG_LENGTH, LOG_TTL_SECONDS * 1000)
        return (len(keys), *keys, router.salt, self._cursor, *limits, channel, self._client, *lines)

    def on_reply(self, reply: list[str | bytes]) -> None:
        """Adopt the salt that is in force, and apply the other clients' records."""
        self.is_rejected = False
        if self._outage_log.is_open:
            self._outage_log.succeeded(
                "%s: the prefix index is shared again", self._keys.policy, now=self._selector.clock()
            )
        salt, *fields = map(_text, reply)
        if salt != self._selector.prefixes.salt:
            self._selector.adopt_prefix_salt(salt)
            self._cursor = _START
        entries = list(zip(fields[::2], fields[1::2], strict=False))
        for entry_id, line in entries:
            self._cursor = entry_id
            if record := self._parse(line):
                self._selector.apply_peer_record(record, int(entry_id.partition("-")[0]) / 1000)
        if len(entries) >= BATCH_SIZE or len(self._selector.prefixes.unsent) >= BATCH_SIZE:
            self.has_news = self.is_behind = True

    def on_rejection(self, error: Exception) -> None:
        """Pause the exchange because Redis rejected it."""
        self._retry_at = self._selector.clock() + RETRY_SECONDS
        self.has_news = True
        self._outage_log.failed(
            "%s: cannot share the prefix index, so this client uses only its own: %s; see %s/security.md",
            self._keys.policy,
            error,
            DOCS,
            now=self._selector.clock(),
        )
        self.is_rejected = True

    def _format(self, record: Record) -> str:
        """Serialize one of this client's records."""
        if record.response:
            return f"{self._client} {_RESPONSE} {record.response} {record.endpoint}"
        if record.is_reset:
            return f"{self._client} {_RESET} - {record.endpoint}"
        kind = _PROMPT if record.is_cached else _RETRACTED
        return f"{self._client} {kind} {''.join(record.hashes)} {record.endpoint}"

    def _parse(self, line: str) -> Record | None:
        """Parse another client's record. Return None for an own or a malformed one, which any client can write."""
        parts = line.split(" ", 3)
        if len(parts) != 4 or parts[0] == self._client:
            return None
        _, kind, text, endpoint = parts
        if kind == _RESPONSE and len(text) <= _MAX_RESPONSE_CHARACTERS:
            return Record(endpoint, response=text)
        if kind == _RESET:
            return Record(endpoint, is_reset=True)
        if kind in (_PROMPT, _RETRACTED) and len(text) <= _MAX_HASHES_CHARACTERS:
            starts = range(0, len(text), HASH_CHARACTERS)
            hashes = tuple(text[start : start + HASH_CHARACTERS] for start in starts)
            return Record(endpoint, hashes, is_cached=kind == _PROMPT)
        return None


def _text(value: str | bytes) -> str:
    """Decode a reply from a Redis client that returns bytes."""
    return value.decode(errors="replace") if isinstance(value, bytes) else value
