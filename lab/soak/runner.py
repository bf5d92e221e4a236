"""Take a system through its traffic and faults, let it recover, and apply the checks."""

import asyncio
import json
import re
import time
from collections import Counter, defaultdict
from dataclasses import asdict

from lab.soak import checks, resources
from lab.soak.checks import RECOVERY_SECONDS, Episode
from lab.soak.faults import KINDS, Injection
from lab.soak.idle_slots import IdleSlots
from lab.soak.page_counts import find_miscounts
from lab.soak.plan import Fault, Service
from lab.soak.system import POLL_SECONDS, System, wait_for
from lab.soak.traffic import Traffic
from trimtab_common.traffic_report import SILENT_SECONDS

SETTLE_SECONDS = 150.0
"""The time for jobs to end, which covers the backlog of several faults."""
SHRINK_SECONDS = 140.0
"""The gateways' rate window of up to 70 s, 20 s until their next report, `idleAfter`, and four ticks."""
RESOURCE_SAMPLES = 30
EVIDENCE_POLL_SECONDS = 2.0
BACKLOG_SECONDS = 12
"""The final backlog, in jobs of one second for each slot. It must outlast `MAX_IDLE_SECONDS` on fewer servers."""


class Runner:
    """One run against a system that has started."""

    def __init__(self, system: System, group: asyncio.TaskGroup) -> None:
        self._system = system
        self._group = group
        self._traffic = Traffic(system, group)
        self._episodes: list[Episode] = []
        self._idle_slots = {service: IdleSlots(self._episodes) for service in system.plan.services}
        self._usage: list[dict[str, float]] = []
        self._targets: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._started_at = time.monotonic()

    async def run(self, load: float) -> dict[str, list[str]]:
        """Return the violations of each promise."""
        system = self._system
        plan = system.plan
        watcher = self._group.create_task(self._watch_slots())
        loads = [self._group.create_task(self._traffic.run(service, load)) for service in plan.services]
        # A fault that waits for another on the same target can outlast the plan, and still needs traffic.
        await asyncio.gather(asyncio.sleep(plan.seconds), *map(self._inject, plan.faults), self._sample_resources())
        for task in loads:
            task.cancel()
        last_fault_at = max((episode.ended_at for episode in self._episodes), default=0.0)
        await asyncio.sleep(last_fault_at + RECOVERY_SECONDS - time.monotonic())
        self._report("queueing a backlog in each service")
        for service in plan.services:
            self._queue_backlog(service)
        await wait_for(lambda: not self._traffic.clients, SETTLE_SECONDS)
        for client in (watcher, *self._traffic.clients):
            client.cancel()
        leftovers = await self._find_leftover_counts()
        miscounts = await find_miscounts(system, self._traffic.exchanges)
        await wait_for(lambda: not system.oversized_fleets(), self._hold_seconds() + SHRINK_SECONDS)

        calls = self._traffic.calls
        records = [json.dumps(asdict(record)) for record in self._episodes + calls]
        (system.folder / "records.jsonl").write_text("\n".join(records), encoding="utf-8")
        bystanders = checks.bystanders(calls, self._episodes)
        self._report(f"calls: {dict(Counter(call.kind for call in calls))}; no fault excuses {len(bystanders)}")
        verdict = {
            "no response goes to the wrong caller": checks.misdelivered(calls),
            "every accepted job ends with its own result": checks.lost_jobs(calls, self._episodes),
            "a fault does not stop other servers, services or tenants": checks.failed_or_late(
                bystanders, self._episodes
            ),
            "a faulty server attracts no requests": checks.overused_servers(calls, self._episodes),
            "no slot idles beside waiting work": [
                line for each in self._idle_slots.values() for line in each.violations.values()
            ],
            "counts return to zero, and idle fleets shrink": leftovers + system.oversized_fleets(),
            "the dashboard counts each request once": miscounts,
            "each lasting fault is named": checks.unnamed_faults(self._episodes),
            "no log has a traceback": checks.tracebacks(system.log_lines()),
        }
        if any(service.combines for service in plan.services):
            combined = sum(call.receipt.is_combined for call in calls)
            self._report(f"combined calls: {combined}")
            verdict["waiting requests are combined"] = [] if combined else ["no server has received a list"]
        if not plan.faults:
            verdict["resources level off"] = resources.growing(self._usage)
        return verdict

    def _hold_seconds(self) -> float:
        """Return how much longer the controller must keep all replicas, because a killed gateway does not report."""
        ends = [each.started_at + SILENT_SECONDS for each in self._episodes if each.fault.kind == "gateway-killed"]
        return max(max(ends, default=0.0) - time.monotonic(), 0.0)

    async def _inject(self, fault: Fault) -> None:
        kind = KINDS[fault.kind]
        await asyncio.sleep(fault.start_seconds)
        target = kind.target.replace("SERVICE", fault.service.name)
        async with self._targets[target]:
            baseline = await self._read_signals()
            episode = Episode(fault, time.monotonic())
            self._episodes.append(episode)
            self._report(f"{fault.kind} begins ({target})")
            injection = asyncio.ensure_future(
                kind.inject(Injection(fault, self._system, self._traffic, episode.servers))
            )
            pattern = re.compile(kind.evidence.replace("SERVICE", fault.service.name))
            while kind.evidence and not episode.evidence and not injection.done():
                await asyncio.wait([injection], timeout=EVIDENCE_POLL_SECONDS)
                signals = await self._read_signals()
                episode.evidence = min(filter(pattern.search, signals - baseline), default="")
                baseline &= signals  # a gauge may return to the value that an earlier fault gave it
            await injection
            episode.ended_at = time.monotonic()
            self._report(f"{fault.kind} ends {episode.evidence[:200]}")
            await asyncio.sleep(EVIDENCE_POLL_SECONDS)

    async def _read_signals(self) -> set[str]:
        samples = await self._system.scrape()
        return set(self._system.log_lines()).union(*samples.values())

    async def _sample_resources(self) -> None:
        for number in range(1, RESOURCE_SAMPLES + 1):
            due_at = self._started_at + self._system.plan.seconds * number / RESOURCE_SAMPLES
            await asyncio.sleep(due_at - time.monotonic())
            usage = await asyncio.to_thread(resources.measure, self._system)
            self._usage.append(usage)
            self._report("usage: " + ", ".join(f"{name} {value:g}" for name, value in usage.items()))

    def _queue_backlog(self, service: Service) -> None:
        slots = 1 if service.is_llm else service.slots  # an LLM's batch size is the gateway's choice
        for _ in range(BACKLOG_SECONDS * slots * max(1, len(self._system.replicas(service)))):
            self._traffic.send("job", service, self._system.plan.tenants[0], seconds=1, model=service.name)

    async def _watch_slots(self) -> None:
        while True:
            for service, check in self._idle_slots.items():
                calls = (call for call in self._traffic.calls if call.service == service.name)
                check.sample(self._system.ready_replicas(service), calls, time.monotonic())
            await asyncio.sleep(POLL_SECONDS)

    async def _find_leftover_counts(self) -> list[str]:
        deadline = time.monotonic() + RECOVERY_SECONDS
        while True:
            leftovers = checks.leftover_counts(await self._system.scrape(), self._system.metrics_urls)
            if not leftovers or time.monotonic() > deadline:
                return leftovers
            await asyncio.sleep(EVIDENCE_POLL_SECONDS)

    def _report(self, text: str) -> None:
        print(f"{time.strftime('%X')} {time.monotonic() - self._started_at:5.0f} s  {text}", flush=True)  # noqa: T201
