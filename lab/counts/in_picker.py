"""Counts the Python calls and Redis round trips of `serve` with Redis, in virtual time.

Timers therefore fire equally often on any machine, and their work is included. A job's counts cover its queue and its
forwarder, but not the HTTP interface.
"""

import asyncio
import gc
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from inspect import CO_ASYNC_GENERATOR, CO_COROUTINE, CO_GENERATOR
from types import FrameType
from typing import Any, cast

from lab.clock import loop
from lab.counts.scripted_envoy import ScriptedEnvoy
from lab.counts.workloads import Workload
from lab.models.servers.calls import Call
from lab.models.servers.plain import ServerSpec, build_servers
from lab.simulations.gateway.gateway import serve
from lab.simulations.gateway.redis import run_redis
from lab.simulations.gateway.stored_jobs import StoredBacklog

SERVERS = 4
WARM_UP_REQUESTS = 50
REQUESTS = 200
REQUEST_SECONDS = 0.01
"""Longer requests would give the timers a larger share of the counts."""
_REDIS_ROUND_TRIP = (run_redis.__module__, "execute")
_RESUMABLE = CO_GENERATOR | CO_COROUTINE | CO_ASYNC_GENERATOR
"""How often these are entered depends on the version of asyncio. The functions that they call are counted."""
_ANNOTATIONS = "__annotate__"
"""Python evaluates annotations in a function of this name, on their first use."""


class CallCounter:
    """Counts the calls of Trimtab's own functions. Those of libraries depend on their versions."""

    def __init__(self) -> None:
        self.totals: Counter[str] = Counter()

    @contextmanager
    def counting(self) -> Iterator[None]:
        """Count the calls in this thread."""
        gc.collect()  # earlier garbage may have finalizers
        previous = sys.getprofile()
        sys.setprofile(self._on_event)
        try:
            yield
        finally:
            sys.setprofile(previous)

    def _on_event(self, frame: FrameType, event: str, _: object) -> None:
        code = frame.f_code
        if event != "call" or code.co_flags & _RESUMABLE or code.co_name == _ANNOTATIONS:
            return
        module = frame.f_globals.get("__name__", "")
        if module.startswith("trimtab") and code.co_filename.endswith(".py"):  # a dataclass's methods have no file
            self.totals["python_calls"] += 1
        elif (module, code.co_name) == _REDIS_ROUND_TRIP:
            self.totals["redis_calls"] += 1


def count_in_picker(workload: Workload) -> dict[str, float]:
    """Return the mean counts of a request."""
    totals = loop.run(_play(workload))
    return {"python_calls": round(totals["python_calls"] / REQUESTS), "redis_calls": totals["redis_calls"] / REQUESTS}


async def _play(workload: Workload) -> Counter[str]:
    servers = build_servers(ServerSpec("llm" if workload.is_chat else "queue"), [1.0] * SERVERS)
    call = Call(seconds=REQUEST_SECONDS, path=workload.path, stream=workload.is_stream)
    calls = [replace(call, number=number) for number in range(WARM_UP_REQUESTS + REQUESTS)]
    flags = ["--jobs", "--slots=1"] if workload.is_job else []
    counter = CallCounter()
    with run_redis() as url:
        async with serve(servers, [f"--redis-url={url}", *flags]) as gateway:
            with closing(ScriptedEnvoy(gateway.picker, servers, workload)) as envoy:
                await envoy.send_in_turn(calls[:WARM_UP_REQUESTS])
                send_all = envoy.send_in_turn
                if workload.is_job:
                    send_all = StoredBacklog([replace(gateway, envoy=cast("Any", envoy))], url).complete
                async with asyncio.timeout(10 * REQUESTS * REQUEST_SECONDS):
                    with counter.counting():
                        await send_all(calls[WARM_UP_REQUESTS:])
    return counter.totals
