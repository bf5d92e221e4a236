"""When a gateway runs a round, what it tells Redis, and what it does while Redis fails. Redis is scripted here."""

import asyncio
import json

import pytest
from support.admission_desk import Desk

from lab.clock import VirtualEventLoop
from trimtab.contract import Admission
from trimtab_gateway.admission import exchange

JOBS = Admission(response_seconds=1000.0, queue="jobs")
SERVER = "http://127.0.0.1:8000"
INSTANT = 2**-12


class Redis:
    """Grants up to `free` slots in each call, and plays the subscription."""

    def __init__(self, clock):
        self._clock = clock
        self.calls = []
        self.free = 99
        self.own_slots = -1
        self.protects = self.jobs = 0
        self.servers = {}
        self.fault = None
        self.messages = asyncio.Queue()
        self.subscriptions = 0

    def register_script(self, _):
        return self._run

    async def _run(self, keys, args):
        assert keys == ["trimtab:{models/llm}:admission"]
        gateway, row, has_freed, limit, prefix = args
        row = row and json.loads(row)
        self.calls.append({"at": self._clock.elapsed, "row": row, "freed": has_freed, "limit": limit, "queue": prefix})
        self.gateway = gateway
        if self.fault == "hang":
            await asyncio.Event().wait()
        if self.fault:
            raise ConnectionError(self.fault)
        claims = len(row["claims"]) if row else 0
        flags = ("1" * self.free).ljust(claims, "0")[:claims]
        return flags, self.own_slots, self.protects, json.dumps(self.servers), self.jobs, []

    def subscribe(self, *_):
        self.subscriptions += 1
        return self

    async def receive(self, _):
        message = await self.messages.get()
        if isinstance(message, Exception):
            raise message
        return message

    async def aclose(self):
        pass

    def times(self, since=0.0):
        return [round(call["at"], 2) for call in self.calls if call["at"] > since]


@pytest.fixture
def run(monkeypatch):
    def run(scenario, **ranking):
        desk = Desk(**{"llm": False, "prefix_aware": False, "limit": 3, "admission": JOBS, **ranking})
        redis = Redis(desk.clock)
        monkeypatch.setattr(exchange, "AsyncSubscription", redis.subscribe)

        async def main():
            rounds = exchange.PermitExchange(desk.queue, desk.service.pool.state, redis, 1.0, desk.clock)
            task = asyncio.create_task(rounds.run())
            loop = asyncio.get_running_loop()
            await scenario(desk, redis, lambda seconds=INSTANT: loop.advance(seconds))
            assert not task.done()
            task.cancel()
            await loop.advance(1.0)

        with asyncio.Runner(loop_factory=lambda: VirtualEventLoop(desk.clock, auto_advance=False)) as runner:
            runner.run(main())
        return redis

    return run


def test_a_row_has_the_claims_the_requests_and_each_count_once(run):
    async def scenario(desk, redis, advance):
        desk.send()
        desk.send(priority="high")
        await advance()
        desk.send()
        await advance()
        first, second = (call["row"] for call in redis.calls)
        assert first == {
            "held": {"": 0},
            "servers": {},
            "claims": [[rank, False, SERVER, 3, exchange.MAX_SLOTS] for rank in (-250_000, 0)],
            "jobs": 0,
            "waiting": 2,
            "in_flight": 0,
            "low_priority": [0, 0],
            "protects": True,
            "counts": {"arrived": 2},
        }
        assert (second["held"], second["in_flight"], second["counts"]) == ({"": 2}, 2, {"arrived": 1, "admitted": 2})
        assert second["servers"] == {SERVER: 2, f"{SERVER} limit": 2}
        assert (redis.calls[0]["limit"], redis.calls[0]["queue"]) == (3, "trimtab:{models/llm}:queue:jobs")

    assert run(scenario).calls[-1] | {"at": 0, "queue": ""} == {"at": 0, "row": "", "freed": 1, "limit": 3, "queue": ""}


def test_a_service_without_a_limit_reports_its_low_priority_requests_apart(run):
    async def scenario(desk, redis, advance):
        redis.protects = 1
        for priority in ("low", "low", "", "", ""):
            desk.send(priority=priority)
        await advance()
        (call,) = redis.calls
        assert (call["row"]["in_flight"], call["row"]["low_priority"], call["limit"], call["queue"]) == (
            3,
            [0, 2],
            0,
            "",
        )
        assert desk.queue.ledger.protects_elsewhere

    run(scenario, llm=True, limit=None, admission=Admission(first_token_seconds=9.0))


def test_an_idle_gateway_learns_that_another_has_freed_its_slot(run):
    async def scenario(desk, redis, advance):
        (engine,) = desk.service.pool.engines
        redis.servers = {SERVER: 1}
        desk.queue.on_change(False)
        await advance()
        assert engine.state.slot_usage.in_use == 1
        redis.servers = {}
        await advance(10.0)
        assert engine.state.slot_usage.in_use == 0
        assert redis.times(since=0.5) == [exchange.RENEW_SECONDS]

    run(scenario)


def test_rounds_repeat_quickly_while_requests_wait_slowly_while_slots_are_held_and_never_when_idle(run):
    async def scenario(desk, redis, advance):
        await advance(5.0)
        redis.free = 0
        client = desk.send()
        await advance(0.12)
        redis.free = 1
        await advance(2.38)
        client.end()
        await advance(5.0)
        assert redis.times() == [5.0, 5.05, 5.1, 5.15, 6.15, 7.15, 7.5]
        assert [call["freed"] for call in redis.calls] == [0] * 6 + [1]

    run(scenario)


def test_a_gateway_that_never_ran_a_round_has_no_row_to_withdraw(run):
    async def scenario(_desk, _redis, advance):
        await advance(5.0)

    assert run(scenario).calls == []


def test_a_round_runs_at_a_deadline_that_comes_before_the_next_regular_one(run):
    async def scenario(desk, redis, advance):
        redis.free = 0
        client = desk.send()
        await advance(0.0624)
        assert client.outcome == "waits"
        await advance(0.0002)
        assert client.outcome == "timeout"

    run(scenario, admission=Admission(queue="jobs", max_wait_seconds=0.0625))


@pytest.mark.parametrize(("waiting", "rounds"), [(99, 5), (101, 1)], ids=["a short queue", "a long queue"])
def test_events_at_a_long_queue_collect_before_the_next_round(run, waiting, rounds):
    async def scenario(desk, redis, advance):
        desk.report(slots=1)
        for _ in range(waiting + 1):
            desk.send()
        for _ in range(5):
            desk.queue.on_change(False)
            await advance()
        assert len(redis.calls) == rounds

    run(scenario, llm=True, limit=None, admission=Admission(first_token_seconds=900.0))


@pytest.mark.parametrize(("is_own", "rounds"), [(False, 2), (True, 1)], ids=["another gateway", "this one"])
def test_a_slot_that_another_gateway_frees_starts_a_round(run, is_own, rounds):
    async def scenario(desk, redis, advance):
        desk.send()
        await advance()
        assert not redis.subscriptions
        redis.free = 0
        redis.calls.clear()
        desk.send()
        await advance()
        for message in (None, {"data": redis.gateway if is_own else "0"}):
            redis.messages.put_nowait(message)
            await advance()
        assert len(redis.calls) == rounds

    run(scenario)


def test_a_subscription_that_fails_is_renewed_each_second_with_one_warning(run, caplog):
    async def scenario(desk, redis, advance):
        redis.free = 0
        desk.send()
        for _ in range(5):
            redis.messages.put_nowait(ConnectionError("refused"))
        await advance(2.5)
        assert redis.subscriptions == 3

    run(scenario)
    assert caplog.text.count("cannot subscribe") == 1


@pytest.mark.parametrize(
    ("fault", "own_slots", "seconds", "sent", "cause"),
    [("refused", 2, 0.0, 2, "refused"), ("hang", -1, 0.5, 3, "no reply within 0.5 s")],
    ids=["an error", "silence"],
)
def test_while_redis_fails_a_gateway_keeps_to_its_share_and_only_probes_it(
    run, caplog, fault, own_slots, seconds, sent, cause
):
    async def scenario(desk, redis, advance):
        redis.own_slots = own_slots
        clients = [desk.send()]
        await advance(0.25)
        redis.fault = fault
        clients += [desk.send() for _ in range(4)]
        if seconds:
            await advance(seconds - INSTANT)
            assert desk.queue.ledger.held == 1
        await advance(2 * INSTANT)
        assert desk.queue.ledger.held == sent
        assert cause in caplog.text
        await advance(1.7)
        assert redis.times(0.25) == [1.25 + seconds]
        assert redis.calls[-1]["row"]["claims"] == []
        redis.fault = None
        await advance(1.0)
        assert desk.queue.ledger.held == 3

    with caplog.at_level("INFO"):
        run(scenario)
    failure, recovery = caplog.messages
    assert cause in failure
    assert "shared through Redis again" in recovery


def test_a_request_claims_a_server_as_soon_as_redis_shows_that_another_gateway_has_left_it(run):
    async def scenario(desk, redis, advance):
        redis.servers = {SERVER: 3}
        redis.free = 0
        client = desk.send()
        await advance()
        redis.servers = {}
        redis.free = 1
        await advance(0.05)
        assert [call["row"]["claims"][0][2] for call in redis.calls] == [SERVER, "", "", SERVER]
        assert (redis.times(), client.outcome) == ([0.05, 0.05], "sent")

    run(scenario)


def test_gateways_tell_each_other_the_slots_that_their_tasks_take(run):
    async def scenario(desk, redis, advance):
        tasks = desk.service.pool.members.engine(SERVER).state.tasks
        tasks.record_submission(["a"], desk.clock.monotonic())
        redis.servers = {f"{SERVER} tasks": 2}
        desk.send()
        await advance()
        assert (redis.calls[0]["row"]["servers"], tasks.taken_slots) == ({f"{SERVER} tasks": 1}, 3)

    run(scenario)
