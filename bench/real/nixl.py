"""Check `trimtab serve --prefill --decode` on real vLLM with NIXL on CPU, by vLLM's own metrics.

Each API must transfer its blocks and give one server's greedy answer, and no cancelled or refused request may strand
blocks. Then the prefill server stops under load. The table shows what became of the requests that it had prefilled.
"""

from __future__ import annotations

import argparse
import random
import select
import signal
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from functools import partial
from http import HTTPStatus
from itertools import product
from pathlib import Path
from typing import NamedTuple

from bench.real import nixl_servers
from bench.real.nixl_servers import CHAT, COMPLETIONS, MESSAGES, RESPONSES, TIMEOUT_SECONDS, Call, Client, read_answer
from bench.report import Report
from lab.ports import free_port
from lab.process import LabError, Process, http_ready
from lab.serve import Serve

PROMPT_TOKENS = 300
"""Enough text for the gateway to split the request by default."""
SLOW_PROMPT_TOKENS = 3000
PREFILL_FLAGS = ("--max-num-batched-tokens=16", "--max-num-seqs=8", "--shutdown-timeout=60")
"""Small chunks make a slow prompt's prefill last long enough to be interrupted."""
RELEASE_SECONDS = 5.0
"""Blocks that are held for longer are stranded. vLLM's lease would free them after 30 s."""
MAX_QUEUED_PROMPTS = 8
ARRIVAL_GAP_SECONDS = 0.5
HEAD_START_SECONDS = 0.05
"""Orders two groups of requests. After much longer, the gateway would see a full decode server and hold the second."""
POLL_SECONDS = 0.1
START_SECONDS = 600.0
PATHS = (CHAT, COMPLETIONS, MESSAGES, RESPONSES)
MODES = {True: "streamed", False: "whole"}
DECODE_REFUSALS = {
    "min_tokens above the limit": (CHAT, {"min_tokens": 100}),
    "a limit above the context": (COMPLETIONS, {"max_tokens": 100_000}),
    "a non-numeric token limit": (CHAT, {"max_tokens": "many"}),
    "a thinking budget above the limit": (MESSAGES, {"thinking": {"type": "enabled", "budget_tokens": 2000}}),
}
"""Invalid requests whose prefill would succeed."""


class Setup(NamedTuple):
    """How a pair of servers is configured, and how its prefill server stops."""

    api_key: str
    failure_policy: str
    stop_signal: signal.Signals


SETUPS = {
    "default": Setup("", "fail", signal.SIGKILL),
    "key-recompute": Setup("bench-key", "recompute", signal.SIGKILL),
    "drain": Setup("", "fail", signal.SIGTERM),
}


def becomes_true(condition: Callable[[], object], within_seconds: float) -> bool:
    """Poll a condition, rarely enough for a server's metrics."""
    deadline = time.monotonic() + within_seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(POLL_SECONDS)
    return True


def wait_for(what: str, condition: Callable[[], object]) -> None:
    """Wait for a condition without which a check would prove nothing."""
    if not becomes_true(condition, TIMEOUT_SECONDS):
        raise LabError(f"timed out waiting for {what}")


@dataclass
class Checks:
    """The checks on the two servers of one of `SETUPS`."""

    name: str
    prefill: Client
    decode: Client
    folder: Path
    report: Report
    rng: random.Random = field(default_factory=lambda: random.Random(0))

    @contextmanager
    def serve(self, *flags: str) -> Iterator[Client]:
        """Run a gateway in front of the servers."""
        port = free_port()
        flags += (f"--prefill={self.prefill.url}", f"--decode={self.decode.url}", f"--metrics-listen=127.0.0.1:{port}")
        with Serve(self.folder / f"serve-{port}.log", *flags) as serve:
            yield Client(serve.port, port, self.decode.api_key)

    def check_transfers(self, gateway: Client) -> None:
        """Compare each API's answer with that of one server, which computes the whole prompt."""
        beginnings = set()
        for path, stream in product(PATHS, MODES):
            call = Call(self._prompt(), path, stream)
            before = self._decode_counts()
            answer = gateway.ask(call)
            reference = self.decode.ask_uncached(call)
            transfers, received, computed = (new - old for new, old in zip(self._decode_counts(), before, strict=True))
            # Each of the two requests accounts for one prompt, give or take its last token.
            is_transferred = transfers == 1 and min(received, computed) >= PROMPT_TOKENS - 1
            self._expect(f"{path}, {MODES[stream]}: transferred", is_transferred, True)
            self._expect(f"{path}, {MODES[stream]}: same answer", answer.is_complete and answer == reference, True)
            beginnings.add(answer.words[: nixl_servers.ANSWER_TOKENS])
        self._expect("distinct answers to prompts with the same end", len(beginnings), len(PATHS) * len(MODES))
        self._expect_no_blocks("answered")

    def check_cancellations(self, gateway: Client) -> None:
        """Disconnect during the prefill, and while the decode server has yet to read the blocks."""
        for stream, mode in MODES.items():
            before = self._finished_prefills()
            with closing(gateway.send(Call(self._prompt(SLOW_PROMPT_TOKENS), stream=stream))):
                wait_for("the prefill to start", self._held_share)
            self._expect_no_blocks(f"cancelled during the prefill, {mode}")
            self._expect(f"cancelled prefills that finished, {mode}", self._finished_prefills() - before, 0)
        for path, stream in product(PATHS, MODES):
            with self.decode.occupied():
                with closing(gateway.send(Call(self._prompt(), path, stream))):
                    self._wait_for_queue(1)
                self._expect_no_blocks(f"cancelled in the decode queue, {path}, {MODES[stream]}")

    def check_decode_refusals(self, gateway: Client) -> None:
        """Send requests that only the decode server finds invalid."""
        for problem, (path, options) in DECODE_REFUSALS.items():
            answer = gateway.ask(Call(self._prompt(), path, options=options))
            self._expect(f"{problem}: status", answer.status, HTTPStatus.BAD_REQUEST)
            self._expect_no_blocks(problem)

    def check_backpressure(self) -> None:
        """Keep sending to a full decode server, without an SLO. Prompts should wait in the gateway, unprefilled."""
        for path, stream in ((CHAT, True), (RESPONSES, True), (CHAT, False)):
            with self.serve() as gateway, self.decode.occupied(), ExitStack() as connections:
                for _ in range(2 * MAX_QUEUED_PROMPTS):
                    connections.enter_context(closing(gateway.send(Call(self._prompt(), path, stream))))
                    time.sleep(ARRIVAL_GAP_SECONDS)
                queued = self.decode.metric("vllm:num_requests_waiting")
                connections.close()
                self._expect_no_blocks(f"a backlog cancelled, {path}, {MODES[stream]}")
            name = f"{self.name}: queued at a full decode server, {path}, {MODES[stream]}"
            self.report.check(name, queued, f"1 to {MAX_QUEUED_PROMPTS}", 1 <= queued <= MAX_QUEUED_PROMPTS)

    def check_gateway_refusals(self) -> None:
        """Overload a gateway that has an SLO."""
        before = self._finished_prefills()
        with self.serve("--slo=ttft=1s") as gateway:
            with self.decode.occupied():
                calls = [Call(self._prompt()) for _ in range(24)]
                connections = [gateway.send(call) for call in calls]
                select.select([connections[-1].sock], [], [], TIMEOUT_SECONDS)
            answers = [read_answer(connection) for connection in connections]
        refused = sum(answer.status == HTTPStatus.TOO_MANY_REQUESTS for answer in answers)
        self.report.check(f"{self.name}: refused by the gateway", refused, "> 0", refused > 0)
        self._expect("prefills, one for each other request", self._finished_prefills() - before, len(calls) - refused)
        self._expect_no_blocks("refused by the gateway")

    def check_stop(self, gateway: Client, prefill_process: Process) -> None:
        """Stop the prefill server while it holds the blocks of two requests, and has six more to do."""
        setup = SETUPS[self.name]
        prefilled = [Call(self._prompt(), stream=stream) for stream in MODES]
        unfinished = [Call(self._prompt(SLOW_PROMPT_TOKENS), stream=stream) for stream in [*MODES] * 3]
        later = [Call(self._prompt(), path) for path in PATHS]
        with self.decode.occupied():
            connections = [gateway.send(call) for call in prefilled]
            time.sleep(HEAD_START_SECONDS)
            connections += map(gateway.send, unfinished)
            self._wait_for_queue(len(prefilled))
            wait_for("the prefills to start", lambda: self.prefill.metric("vllm:num_requests_running"))
            prefill_process.signal(setup.stop_signal)
            if setup.stop_signal == signal.SIGKILL:
                prefill_process.kill()  # and its engine's process
            connections += map(gateway.send, later)
            prefill_process.wait(RELEASE_SECONDS)  # one that drains must outlast this
        calls = prefilled + unfinished + later
        answers = [read_answer(connection) for connection in connections]
        lost = []
        for call, answer in zip(calls, answers, strict=True):
            is_correct = answer.is_complete and answer == self.decode.ask_uncached(call)
            if not is_correct:
                lost.append(call)
            if call in prefilled:
                outcome = {"status": answer.status, "error": answer.has_error, "same_answer": is_correct}
                self.report.row(setup=self.name, stop=setup.stop_signal.name, prefilled=MODES[call.stream], **outcome)
        self._expect("lost before their prefill had finished", sum(call not in prefilled for call in lost), 0)
        if setup.failure_policy == "recompute" or setup.stop_signal == signal.SIGTERM:
            self._expect("lost after their prefill had finished", sum(call in prefilled for call in lost), 0)
        failed = gateway.metric("trimtab_gateway_prefills_total", outcome="failed")
        if setup.stop_signal == signal.SIGKILL:
            self.report.check(f"{self.name}: prefills counted as failed", failed, "> 0", failed > 0)

    def check_client_parameters(self, gateway: Client) -> None:
        """Send invalid transfer parameters in both places where vLLM reads them. They must not reach its engine."""
        for options in ({"kv_transfer_params": {"do_remote_prefill": True}}, {"vllm_xargs": {"kv_transfer_params": 1}}):
            answer = gateway.ask(Call("word001", stream=False, options=options))
            is_harmless = answer.is_complete or answer.status == HTTPStatus.BAD_REQUEST
            self.report.check(
                f"{self.name}: a client's {next(iter(options))}", answer.status, "200 or 400", is_harmless
            )

    def _prompt(self, tokens: int = PROMPT_TOKENS) -> str:
        """Return a new prompt. All end alike, so only the transferred blocks tell them apart."""
        ending = range(32)
        numbers = [*self.rng.choices(range(500), k=tokens - len(ending)), *ending]
        return " ".join(f"word{number:03}" for number in numbers)

    def _decode_counts(self) -> tuple[float, float, float]:
        """Return the decode server's transfers, and the input tokens that it has received and computed."""
        return (
            self.decode.metric("vllm:nixl_bytes_transferred_count"),
            self.decode.metric("vllm:prompt_tokens_by_source_total", source="external_kv_transfer"),
            self.decode.metric("vllm:prompt_tokens_by_source_total", source="local_compute"),
        )

    def _finished_prefills(self) -> float:
        return self.prefill.metric("vllm:request_success_total", finished_reason="length")

    def _held_share(self) -> float:
        return self.prefill.metric("vllm:kv_cache_usage_perc")

    def _wait_for_queue(self, length: int) -> None:
        wait_for("the decode server's queue", lambda: self.decode.metric("vllm:num_requests_waiting") == length)
        wait_for("the prefill server to hold blocks", self._held_share)

    def _expect_no_blocks(self, situation: str) -> None:
        self._expect(f"{situation}: blocks freed", becomes_true(lambda: not self._held_share(), RELEASE_SECONDS), True)
        wait_for("stranded blocks to expire", lambda: not self._held_share())

    def _expect(self, what: str, value: float, expected: float) -> None:
        self.report.check(f"{self.name}: {what}", value, str(expected), value == expected)


def run_setup(name: str, programs: Path, folder: Path, report: Report) -> None:
    """Start a pair of servers, and run all checks on it."""
    setup = SETUPS[name]
    start = partial(nixl_servers.start_server, programs, folder, setup.api_key)
    with ExitStack() as stack:
        prefill_process, prefill = start(*PREFILL_FLAGS, kv_role="kv_producer")
        stack.callback(prefill_process.kill)
        decode_process, decode = start(
            "--max-num-seqs=1", kv_role="kv_consumer", kv_load_failure_policy=setup.failure_policy
        )
        stack.callback(decode_process.kill)
        for process, server in ((prefill_process, prefill), (decode_process, decode)):
            process.wait_ready(http_ready(f"{server.url}/health"), START_SECONDS)
            server.ask(Call("word001"))  # the first request is slow
        checks = Checks(name, prefill, decode, folder, report)
        gateway = stack.enter_context(checks.serve())
        checks.check_transfers(gateway)
        if setup.stop_signal == signal.SIGKILL:  # one such setup has a key, and one has none
            checks.check_cancellations(gateway)
            checks.check_decode_refusals(gateway)
            checks.check_gateway_refusals()
        else:
            checks.check_backpressure()
        gateway = stack.enter_context(checks.serve())  # the first has learned that the decode server has one slot
        checks.check_stop(gateway, prefill_process)
        checks.check_client_parameters(gateway)


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench vllm-nixl", description=__doc__)
    parser.add_argument("--setups", nargs="+", choices=SETUPS, default=list(SETUPS), help="default: all")
    parser.add_argument("--logs", type=Path, metavar="FOLDER", help="keep the servers' logs there")
    arguments = parser.parse_args(argv)
    report = Report("prefill and decode servers on real vLLM with NIXL")
    with tempfile.TemporaryDirectory(prefix="trimtab-bench-") as temporary:
        folder = Path(arguments.logs or temporary).resolve()
        programs = nixl_servers.install(folder)
        for name in arguments.setups:
            try:
                run_setup(name, programs, folder, report)
            except (LabError, OSError) as error:
                report.check(name, str(error), "no error", ok=False)
    return report.finish()
