"""The demo's load generator: `python -m lab.demo.load PLAN.json`.

It sends each request to all load balancers at once, in a process of its own so that nothing delays it. It writes one
JSON line with the start time, and then one `Outcome` for each request and load balancer.
"""

import asyncio
import json
import sys
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from http import HTTPStatus
from pathlib import Path
from typing import Any

from lab.clients.http1 import Client
from lab.clients.load import Phase
from lab.demo.results import Outcome, Status
from lab.demo.scenario import ITL_SLO_SECONDS, TTFT_SLO_SECONDS
from lab.demo.workload import ANSWER_TOKENS, Turn, generate_turns
from lab.mocks.llm.api import CHAT_PATH

DRAIN_SECONDS = TTFT_SLO_SECONDS + ANSWER_TOKENS * ITL_SLO_SECONDS
"""How long responses may take after the last request. One that takes longer has missed the SLO in any case."""
STATUSES: dict[int, Status] = {HTTPStatus.OK: Status.COMPLETED, HTTPStatus.TOO_MANY_REQUESTS: Status.REFUSED}


@dataclass(frozen=True, slots=True)
class Plan:
    """The phases to run, the URL of each load balancer, and the workload's seed."""

    phases: tuple[Phase, ...]
    urls: dict[str, str]
    seed: int

    @classmethod
    def read(cls, path: Path) -> Plan:
        """Load a plan from a JSON file."""
        raw = json.loads(path.read_text(encoding="utf-8"))
        return cls(tuple(Phase(**phase) for phase in raw["phases"]), raw["urls"], raw["seed"])

    def write(self, path: Path) -> None:
        """Save the plan as a JSON file."""
        path.write_text(json.dumps(asdict(self)), encoding="utf-8")


class LoadGenerator:
    """Sends a plan's requests, and passes each output row to `write`."""

    def __init__(self, plan: Plan, write: Callable[[dict[str, Any]], None]) -> None:
        self._plan = plan
        self._write = write
        self._client = Client(CHAT_PATH)

    async def run(self) -> None:
        """Send all requests, and wait for their responses for up to `DRAIN_SECONDS`."""
        started_at = time.monotonic()
        self._write({"started_at": time.time()})
        in_flight: set[asyncio.Task[None]] = set()
        async with asyncio.TaskGroup() as group:
            for turn in generate_turns(self._plan.phases, self._plan.seed):
                body = turn.body()
                due_at = started_at + turn.at
                await asyncio.sleep(due_at - time.monotonic())
                for side in self._plan.urls:
                    task = group.create_task(self._send(side, turn, body, due_at))
                    in_flight.add(task)
                    task.add_done_callback(in_flight.discard)
            if in_flight:
                await asyncio.wait(in_flight, timeout=DRAIN_SECONDS)
            for task in in_flight:
                task.cancel()
        self._client.close()

    async def _send(self, side: str, turn: Turn, body: bytes, due_at: float) -> None:
        """Send one request and write its outcome. Times count from when it was due, so no delay is hidden."""
        send_delay_seconds = time.monotonic() - due_at
        first_chunk_at: list[float] = []
        status = Status.UNFINISHED
        try:
            code = await self._client.post(self._plan.urls[side], body, lambda: first_chunk_at.append(time.monotonic()))
            status = STATUSES.get(code, Status.FAILED)
        except OSError, EOFError:
            status = Status.FAILED
        finally:
            ended_at = time.monotonic()
            first_token_at = first_chunk_at[0] if first_chunk_at else ended_at
            outcome = Outcome(
                side=side,
                phase=turn.phase,
                status=status,
                ttft_seconds=first_token_at - due_at,
                mean_itl_seconds=(ended_at - first_token_at) / ANSWER_TOKENS,
                send_delay_seconds=send_delay_seconds,
            )
            self._write(asdict(outcome))


def _write_row(row: dict[str, Any]) -> None:
    sys.stdout.write(json.dumps(row) + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    asyncio.run(LoadGenerator(Plan.read(Path(sys.argv[1])), _write_row).run())
