"""Measure how soon a job that is sent at once finishes without an SLO, in virtual time.

The gateway with its default flags runs beside a model of least connections.
"""

from dataclasses import replace
from functools import partial
from random import Random
from typing import NamedTuple

from lab.mocks.llm.prompts import BLOCK_TOKENS, chain_blocks
from lab.models.engine.engine_profile import EngineProfile
from lab.process import LabError
from lab.simulations.admission.testbed import Call, Deployment, Testbed
from lab.simulations.llm_fleets.workloads import Turn
from trimtab_gateway.pool.limits import PACING

H100_8B = EngineProfile(
    overhead_seconds=0.001,
    weights_seconds=0.006,
    decode_token_seconds=25e-6,
    prefill_token_seconds=25e-6,
    context_token_seconds=44e-9,
    kv_cache_tokens=450_000,
)
"""Estimates for an 8B model in BF16 on an H100."""
DESKTOP = EngineProfile(0.025, 0.0, 0.0005, slots=1, max_step_tokens=512, kv_cache_tokens=32_000)
START_SECONDS = 1.0
"""The gateway has read the servers by then."""
SEND_SECONDS = 0.002
"""The time that the client needs for each request."""
MAX_SECONDS = 3600


class Job(NamedTuple):
    """Requests in groups, each of which shares the whole blocks of its prompt."""

    deployment: Deployment
    groups: int
    input_tokens: int
    output_tokens: tuple[int, int]
    group_size: int = 1
    is_shuffled: bool = False

    def generate_calls(self, rng: Random) -> list[Call]:
        prompts = [chain_blocks(range(self.input_tokens // BLOCK_TOKENS), str(group)) for group in range(self.groups)]
        calls = [
            Call(Turn(0.0, blocks, self.input_tokens, rng.randint(*self.output_tokens)))
            for blocks in prompts
            for _ in range(self.group_size)
        ]
        if self.is_shuffled:
            rng.shuffle(calls)
        return calls


QUESTIONS = Job(Deployment(H100_8B), 160, 22 * BLOCK_TOKENS + 50, (50, 150), group_size=6)
"""Questions on documents that are twice the size of the caches."""
JOBS = {
    "shuffled": QUESTIONS._replace(is_shuffled=True),
    "one-slot": Job(Deployment(DESKTOP, (1.0, 1.0, 1 / 3), reports_only_slots=True), 200, 100, (60, 120)),
}


def run_job(job: Job, router: str, seed: int = 1) -> float:
    """Return the seconds until a job's last response. Raise `LabError` if a request is refused or never ends."""
    testbed = Testbed(job.deployment, PACING if router == "trimtab" else None, seed)
    for service in testbed.gateways.services:
        service.pool.policy_settings = replace(service.pool.policy_settings, has_stated_slo=False)
        service.pool.update()
    send = partial(send_to_least_loaded, testbed) if router == "least-connections" else testbed.send
    calls = job.generate_calls(Random(seed))
    for number, call in enumerate(calls):
        testbed.timeline.call_later(START_SECONDS + number * SEND_SECONDS, partial(send, call))
    for second in range(MAX_SECONDS):
        testbed.timeline.run(until=second)
        if all(call.served for call in calls):
            return max(call.served.finished_at for call in calls) - START_SECONDS
    message = f"{sum(not call.served for call in calls)} requests got no response through {router}"
    raise LabError(message)


def send_to_least_loaded(testbed: Testbed, call: Call) -> None:
    """Send a request directly to the server with the fewest in flight."""
    request = call.turn.to_request(testbed.timeline.monotonic())

    def on_tokens(tokens: int) -> None:
        if tokens == request.output_tokens:
            call.served = request

    request.on_tokens = on_tokens
    min((engine for (engine,) in testbed.engines.values()), key=lambda engine: engine.in_flight).submit(request)
