"""NVIDIA Dynamo's real KV router as a peer in virtual time: its selection service, without its frontend.

The service runs in this process, and gets each engine's KV events in vLLM's format over ZeroMQ on loopback.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from importlib import import_module, invalidate_caches
from itertools import count
from typing import Any
from unittest import mock

from bench.llm_routing.workloads import Turn
from bench.real.servers import ENVIRONMENTS
from bench.simulated_gateway.fleets import Fleet
from lab.llm.prompts import BLOCK_TOKENS
from lab.process import LabError
from lab.sim.engine import Engine

VERSION = "1.6.1"
WHEELS = (f"ai-dynamo-runtime=={VERSION}", "pyzmq==27.3.0", "msgpack==1.2.4")
INSTALL_TIMEOUT_SECONDS = 600.0
TIMEOUT_SECONDS = 30.0
PAGE_TOKENS = 64
"""The block size that the router sees. It counts all costs in these."""
IDS_PER_PAGE = 4
"""Prompts are scaled down to this many token IDs for each page, which saves hashing."""
TOKENS_PER_ID = PAGE_TOKENS // IDS_PER_PAGE
PAGES_PER_BLOCK = BLOCK_TOKENS // PAGE_TOKENS


def install() -> None:
    """Make the router importable. Only wheels are installed, because a dependency's build downloads further code."""
    folder = ENVIRONMENTS / f"dynamo-{VERSION}"
    if not folder.exists():
        print(f"installing Dynamo's router into {folder}", flush=True)
        pip = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check", "install"]
        flags = ["--only-binary=:all:", "--no-deps", f"--target={folder}"]
        subprocess.run([*pip, *flags, *WHEELS], check=True, timeout=INSTALL_TIMEOUT_SECONDS)
    if str(folder) not in sys.path:
        sys.path.append(str(folder))
        invalidate_caches()


@contextmanager
def start(fleet: Fleet, settings: Mapping[str, str]) -> Iterator[Dynamo]:
    """Run the router for a fleet without ranks. Its settings are environment variables."""
    install()
    with ExitStack() as stack:
        stack.enter_context(mock.patch.dict(os.environ, {"DYN_LOG": "error", **settings}))
        yield Dynamo(fleet, stack)


class _Publisher:
    """One engine's KV events."""

    def __init__(self, engine: Engine, stack: ExitStack) -> None:
        zmq = import_module("zmq")
        self._socket = zmq.Context.instance().socket(zmq.XPUB)
        stack.callback(self._socket.close, linger=0)
        self._batch_numbers = count()
        self.address = f"127.0.0.1:{self._socket.bind_to_random_port('tcp://127.0.0.1')}"
        self.events: list[tuple[object, ...]] = []
        engine.on_blocks_stored = self.record_stored
        engine.on_blocks_evicted = lambda blocks: self.events.append(("BlockRemoved", _page_hashes(blocks)))

    def wait_for_subscriber(self) -> None:
        if not self._socket.poll(1000 * TIMEOUT_SECONDS):
            raise LabError("Dynamo's router did not subscribe to the KV events")

    def record_stored(self, blocks: Sequence[int], first_new: int) -> None:
        parent = _page_hashes([blocks[first_new - 1]])[-1] if first_new else None
        new = blocks[first_new:]
        self.events.append(("BlockStored", _page_hashes(new), parent, _token_ids(new), IDS_PER_PAGE, None))

    def flush(self) -> None:
        payload = import_module("msgpack").packb((0.0, self.events, 0))  # timestamp, events, rank
        self._socket.send_multipart((b"", next(self._batch_numbers).to_bytes(8), payload))
        self.events.clear()


class Dynamo:
    """The router. Its index is exact and current at each choice, which favours it."""

    def __init__(self, fleet: Fleet, stack: ExitStack) -> None:
        self._loop = stack.enter_context(asyncio.Runner()).get_loop()
        self._addresses = list(fleet.engines)
        engines = [engine for (engine,) in fleet.engines.values()]
        self._publishers = [_Publisher(engine, stack) for engine in engines]
        self._sentinels = count(PAGES_PER_BLOCK, PAGES_PER_BLOCK)
        self._service = import_module("dynamo._core").SelectionService(indexer_threads=1)
        stack.callback(self._service.shutdown)
        for number, (engine, publisher) in enumerate(zip(engines, self._publishers, strict=True)):
            worker = {
                "worker_id": number,
                "endpoint": f"http://{publisher.address}",
                "kv_events_endpoints": {0: f"tcp://{publisher.address}"},
                "block_size": IDS_PER_PAGE,
                "total_kv_blocks": engine.profile.kv_cache_tokens // PAGE_TOKENS,
                "max_num_batched_tokens": engine.profile.max_step_tokens // TOKENS_PER_ID,
            }
            self._call(self._service.upsert_worker, worker)
            publisher.wait_for_subscriber()

    def choose(self, key: str, turn: Turn) -> str:
        self._call(self._update_index)
        token_ids = _token_ids(turn.blocks)[: max(turn.input_tokens // TOKENS_PER_ID, 1)]
        selection = self._call(self._service.select_and_reserve, {"selection_id": key, "token_ids": token_ids})
        return self._addresses[selection["worker_id"]]

    def on_first_token(self, key: str) -> None:
        self._call(self._service.prefill_complete, key)

    def on_finish(self, key: str) -> None:
        self._call(self._service.free_reservation, key)

    async def _update_index(self) -> None:
        """Publish the pending events. The index takes them in real time, so wait for a sentinel that follows them."""
        sentinel = [next(self._sentinels)]
        pending = {number for number, publisher in enumerate(self._publishers) if publisher.events}
        for number in pending:
            self._publishers[number].record_stored(sentinel, 0)
            self._publishers[number].flush()
        while pending:
            overlaps = await self._service.overlap_scores({"token_ids": _token_ids(sentinel)})
            pending -= {worker["worker_id"] for worker in overlaps["workers"] if worker["device_blocks"]}

    def _call(self, method: Callable[..., Awaitable[Any]], *arguments: object) -> Any:
        async def call() -> Any:
            async with asyncio.timeout(TIMEOUT_SECONDS):
                return await method(*arguments)

        try:
            return self._loop.run_until_complete(call())
        except TimeoutError:
            raise LabError(f"Dynamo's router did not answer within {TIMEOUT_SECONDS:g} s") from None


def _page_hashes(blocks: Sequence[int]) -> list[int]:
    return [(block + page) % 2**63 for block in blocks for page in range(PAGES_PER_BLOCK)]


def _token_ids(blocks: Sequence[int]) -> list[int]:
    return [page_hash % 2**32 for page_hash in _page_hashes(blocks) for _ in range(IDS_PER_PAGE)]
