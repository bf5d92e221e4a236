"""Sharing in-flight counts: what one client writes, how often, and what it reads back. Pure; the script does the rest.

Each client owns one field of the hash `Keys.inflight`, and writes it whole with its own end of life by the server's clock, so a
count cannot leak: there is no INCR to miss its DECR, and a client that dies is gone with its row. Beside the counts a row
carries recent failures, for an endpoint that fails fast is idle, and would look like the best choice to all others; and what
was served lately, from which all clients together tell how fast each endpoint works now (see `speed`).

Young counts are worth far more than old ones, so a few clients beat up to 40 times a second; the more there are, and the more endpoints they
name, the rarer each beats, so that Redis never has more than `BEATS_PER_SECOND` of them.
"""

from __future__ import annotations

import json
import math
from collections import deque
from collections.abc import Mapping
from hashlib import sha1
from importlib.resources import files
from typing import Any
from uuid import uuid4

from trimtab.balancer.service_time import MIN_SAMPLE_COUNT

PERIOD_SECONDS = (0.025, 1.25)
"""The least and the most between two heartbeats of one client; the most also while it has nothing to do."""
BEATS_PER_SECOND = 800.0
"""Of all clients together, for up to `REFERENCE_ENDPOINTS` endpoints; with more of them, in proportion fewer."""
REFERENCE_ENDPOINTS = 20.0
REWRITE_SECONDS = 1.0
"""A row that nothing changed is written again after this, so that it lives on and fades; a beat in between only reads the sum."""
JITTER = 0.1
"""Share of the period by which a beat is early or late, so that clients do not keep step."""
ROW_TTL_SECONDS = 3.0
"""How long a row outlives its last heartbeat: a dead client's requests are forgotten after this."""
RECOMPUTE_ROWS_PER_SECOND = 300.0
"""Rows a second that Redis reads to sum all anew. Only then it sums what was served, and drops who is gone; in between it adds what a row changes
in the counts."""

SCRIPT = files("trimtab.balancer").joinpath("heartbeat.lua").read_text(encoding="utf-8")
SHA = sha1(SCRIPT.encode(), usedforsecurity=False).hexdigest()
"""What `EVALSHA` calls it by, so that its text is sent once and not with every beat."""


class Heartbeat:
    """One client's side. `arguments()` before the call, `others()` on its reply."""

    def __init__(self) -> None:
        self.client = uuid4().hex
        self._rows: deque[tuple[float, dict[str, dict[str, Any]]]] = deque(maxlen=8)
        self._sent: dict[str, dict[str, Any]] = {}
        self.served: dict[str, tuple[float, float]] = {}
        """By endpoint what the other clients saw served, at the last reply; see `Core.evidence`."""
        self.failed: dict[str, float] = {}
        """By endpoint their recent failures, at the last reply."""
        self.clients = 0
        """Clients that were alive at the last reply, this one included."""

    def period_seconds(self, endpoints: int) -> float:
        """Seconds from one beat to the next, for a client that has requests to send to so many endpoints."""
        min_seconds, max_seconds = PERIOD_SECONDS
        if not self.clients:
            return max_seconds
        return min(
            max_seconds, max(min_seconds, self.clients * max(1.0, endpoints / REFERENCE_ENDPOINTS) / BEATS_PER_SECOND)
        )

    def max_total_age_seconds(self) -> float:
        """How old a sum may be. A client that knows of no others yet asks for no new one: a thousand may start at once."""
        return min(ROW_TTL_SECONDS, self.clients / RECOMPUTE_ROWS_PER_SECOND or ROW_TTL_SECONDS)

    def arguments(
        self,
        in_flight: Mapping[str, float],
        failures: Mapping[str, float],
        served: Mapping[str, tuple[float, float]] | None = None,
        failure_report: Mapping[str, tuple[float, float]] | None = None,
    ) -> tuple[str, str, int, int]:
        """ARGV of the script: this client's row, with endpoints that are at zero left out."""
        self._sent = {"n": dict(in_flight), "f": {name: round(value, 2) for name, value in failures.items()}}
        if served:
            self._sent["w"] = {name: (round(count, 2), float(f"{work:.4g}")) for name, (count, work) in served.items()}
        if failure_report:  # last, because the script does not parse what follows "w" on most beats
            self._sent["e"] = {name: (round(bad, 2), round(total, 2)) for name, (bad, total) in failure_report.items()}
        row = json.dumps(self._sent, separators=(",", ":"))
        return self.client, row, int(ROW_TTL_SECONDS * 1000), int(self.max_total_age_seconds() * 1000)

    def removal_arguments(self) -> tuple[str, str, int, int]:
        """ARGV that removes this client's row at once."""
        return self.client, "", int(ROW_TTL_SECONDS * 1000), int(ROW_TTL_SECONDS * 1000)

    def parse_reply(self, reply: Any) -> dict[str, float]:
        """Requests in flight from all other clients by endpoint, each recent failure counted as one request.

        Raises ValueError when the reply is not the script's.
        """
        try:
            now_ms, at_ms, text = reply
            self._rows.append((float(now_ms), self._sent))
            return self._subtract_own_row(float(at_ms), text)
        except (AttributeError, TypeError) as error:
            raise ValueError(f"not a heartbeat's reply: {error}") from error

    def parse_total(self, total: str | bytes | None) -> dict[str, float] | None:
        """The same from the field `total` as it stands, if this client's row did not change since it was written.

        None if there is none, or nonsense, which any client may write: the next heartbeat sums anew.
        """
        if not total:
            return None
        try:
            at_ms, _, text = (total.decode() if isinstance(total, bytes) else total).partition(" ")
            return self._subtract_own_row(float(at_ms), text)
        except ValueError:
            return None

    def _subtract_own_row(self, at_ms: float, text: str | bytes) -> dict[str, float]:
        """The sum without this client's part. What was served is the sum of `at_ms`, so there the row of that time is taken off."""
        own, summed = self._sent, [row for written, row in self._rows if written <= at_ms]
        own_served = summed[-1].get("w", {}) if summed else {}
        try:
            total = json.loads(text)
            counts, failed = (
                {n: max(0.0, float(value) - own.get(kind, {}).get(n, 0.0)) for n, value in total.get(kind, {}).items()}
                for kind in ("n", "f")
            )
            for name, value in failed.items():
                counts[name] = counts.get(name, 0.0) + value
            served = {}
            for name, (count, work) in (total.get("w") or {}).items():
                own_part = own_served.get(name, (0.0, 0.0))
                if count - own_part[0] >= MIN_SAMPLE_COUNT:
                    served[name] = (float(count - own_part[0]), max(0.0, float(work - own_part[1])))
            clients = int(total.get("clients", 0))
            if not all(0.0 <= value < math.inf for pair in (counts.values(), *served.values()) for value in pair):
                raise ValueError("a count is no finite number")
            self.served, self.failed, self.clients = served, failed, clients
        except (AttributeError, TypeError, OverflowError, RecursionError) as error:
            raise ValueError(f"not a heartbeat's reply: {error}") from error
        return {name: value for name, value in counts.items() if value > 0.005}
