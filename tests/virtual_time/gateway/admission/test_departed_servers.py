"""A request on a server that drains or is down takes no slot of the servers that serve."""

import asyncio
import json
from contextlib import AsyncExitStack

import pytest
import redis
from support.admission_desk import Desk
from support.decide.decide_world import policy

from lab.clock import loop
from lab.models.servers.calls import Call
from lab.models.servers.plain import ServerSpec, State, build_servers
from lab.simulations.gateway.backlog import BacklogSpec, ModelledBacklog
from lab.simulations.gateway.gateway import keep_url_file, serve
from lab.simulations.gateway.redis import run_redis
from trimtab.contract import Admission, Keys, parse_ranking, ranking_document
from trimtab_common.policy.gateway_settings import gateway_settings
from trimtab_gateway.admission.exchange import MAX_SLOTS, SCRIPT, PermitExchange
from trimtab_gateway.request.headers import Holder
from trimtab_gateway.request.traffic import JOB

RENDER_SECONDS = 30.0
KEYS = Keys("models/m")
QUEUE = KEYS.queue("work")


@pytest.fixture
def client(virtual_redis):
    with redis.Redis.from_url(virtual_redis.url, decode_responses=True) as client:
        yield client


async def drain_the_busy_server(servers):
    await asyncio.sleep(1.0)
    (busy,) = (server for server in servers if server.running)
    busy.set_state(State.UNLISTED)
    await asyncio.sleep(2.0)


@pytest.mark.slow(except_for=["one gateway-slots", "another gateway through Redis-slots and an SLO"])
@pytest.mark.parametrize("flags", [[], ["--slo=latency=100s"]], ids=["slots", "slots and an SLO"])
@pytest.mark.parametrize("gateways", [1, 2], ids=["one gateway", "another gateway through Redis"])
def test_the_other_server_answers_while_a_render_drains(flags, gateways):
    async def main():
        servers = build_servers(ServerSpec(), (1.0, 1.0))
        async with AsyncExitStack() as stack:
            arguments = [*flags, "--slots=1", f"--url-file={stack.enter_context(keep_url_file(servers))}"]
            if gateways > 1:
                arguments.append(f"--redis-url={stack.enter_context(run_redis())}")
            running = [await stack.enter_async_context(serve(servers, arguments, seed)) for seed in range(gateways)]
            render = asyncio.create_task(running[0].envoy.send(Call(seconds=RENDER_SECONDS)))
            await drain_the_busy_server(servers)
            started_at = asyncio.get_running_loop().time()
            replies = await asyncio.gather(*(running[-1].envoy.send(Call(seconds=1.0)) for _ in range(3)))
            seconds = asyncio.get_running_loop().time() - started_at
            return [reply.status for reply in (*replies, await render)], seconds

    statuses, seconds = loop.run(main())
    assert statuses == [200] * 4
    assert seconds == pytest.approx(3.0, abs=0.3)


def test_jobs_go_on_while_a_job_drains():
    async def main():
        servers = build_servers(ServerSpec(), (1.0, 1.0))
        calls = iter([Call(seconds=RENDER_SECONDS), *[Call(seconds=1.0)] * 100])
        with keep_url_file(servers) as urls:
            async with serve(servers, ["--slots=1", "--jobs", f"--url-file={urls}"]) as gateway:
                backlog = ModelledBacklog(gateway.envoy, gateway.count_job_slots, BacklogSpec())
                forwarder = asyncio.create_task(backlog.run(lambda: next(calls)))
                await asyncio.sleep(0.5)
                (render,) = (server for server in servers for work in server.running if work.call.seconds > 1.0)
                render.set_state(State.UNLISTED)
                await asyncio.sleep(20.0)
                finished = len(backlog.records)
                backlog.stop()
                await forwarder
                return finished

    assert loop.run(main()) >= 18


def desk_with_a_request_on_each_server(max_limit=None, **fields):
    """Return two LLM servers under the controller's limit of 2, and their requests."""
    desk = Desk(2, limit=2, admission=Admission(queue="work", max_limit=max_limit))
    clients = [desk.send(holder=Holder(engine.name), **fields) for engine in desk.engines]
    desk.run_round()
    return desk, clients


@pytest.mark.parametrize("how", ["drains", "is down"])
@pytest.mark.parametrize(("max_limit", "outcomes"), [(None, ["sent", "waits"]), (1, ["waits", "waits"])])
def test_only_an_explicit_maximum_counts_a_request_on_a_departed_server(how, max_limit, outcomes):
    desk, (first, _) = desk_with_a_request_on_each_server(max_limit)
    desk.pools.publish(desk.service, [1] if how == "drains" else [1, 2], **desk.ranking | {"limit": 1})
    if how == "is down":
        desk.service.pool.health.record_probe(desk.engines[1].server, "no answer")
    first.end()
    later = [desk.send(), desk.send()]
    desk.run_round()
    assert [client.outcome for client in later] == outcomes


def test_a_server_that_returns_counts_again():
    desk, (first, _) = desk_with_a_request_on_each_server()
    desk.pools.publish(desk.service, [1], **desk.ranking | {"limit": 1})
    desk.pools.publish(desk.service, [1, 2], **desk.ranking)
    first.end()
    later = [desk.send(), desk.send()]
    desk.run_round()
    assert [client.outcome for client in later] == ["sent", "waits"]


def test_jobs_beyond_one_servers_slots_take_none_of_another():
    desk = Desk(2, llm=False, prefix_aware=False, admission=Admission(slots=3))
    for _ in range(3):
        desk.send(holder=Holder(desk.engines[0].name), traffic=JOB)
    desk.run_round()
    desk.pools.publish(desk.service, [1, 2], **desk.ranking | {"admission": Admission(slots=1)})
    assert (desk.queue.jobs.on_servers, desk.queue.job_slots) == (3, 4)


def test_other_gateways_are_told_only_of_the_jobs_on_serving_servers():
    desk, _ = desk_with_a_request_on_each_server(traffic=JOB)
    desk.pools.publish(desk.service, [1], **desk.ranking | {"limit": 1})
    exchange = PermitExchange(desk.queue, desk.service.pool.state, None, 1.0, desk.clock)
    assert (desk.queue.jobs.on_servers, json.loads(exchange._row([]))["jobs"]) == (2, 1)


@pytest.mark.parametrize(("max_limit", "slots"), [(None, 2), (1, 1)])
def test_a_job_on_a_departed_server_counts_only_towards_an_explicit_maximum(max_limit, slots):
    desk, _ = desk_with_a_request_on_each_server(max_limit, traffic=JOB)
    desk.pools.publish(desk.service, [1], **desk.ranking | {"limit": 1})
    assert desk.queue.job_slots == slots


def test_a_job_may_claim_a_slot_beside_one_that_is_held_on_a_departed_server():
    desk = Desk(1, llm=False, prefix_aware=False, admission=Admission(slots=1))
    desk.queue.ledger.record_other_gateways({"http://gone:8000 limit": 1})
    job = desk.send(traffic=JOB)
    assert desk.queue.start_round() == [job.waiter]
    assert desk.queue.ledger.limits_for(job.waiter) == (1, 2)


@pytest.mark.parametrize(
    ("held", "leases", "max_limit", "flags", "reserved"),
    [(1, 0, MAX_SLOTS, "10", 1), (1, 0, 1, "00", 1), (0, 1, MAX_SLOTS, "", -1), (0, 1, 1, "", 0)],
    ids=["a request", "a request at the maximum", "a worker's request", "a worker's request at the maximum"],
)
def test_the_script_extends_the_limit_for_gateways_and_workers(client, held, leases, max_limit, flags, reserved):
    client.set(KEYS.limit, 1)
    for number in range(leases):
        client.zadd(QUEUE.leases, {str(number): 1e15})
    claims = [(0, False)] * len(flags)
    row = {"held": {"": held}, "servers": {}, "claims": claims, "waiting": 0, "in_flight": 0, "counts": {}}
    reply = client.eval(SCRIPT, 1, KEYS.admission, "a", json.dumps(row), 0, 1, QUEUE.prefix, 1, max_limit)
    assert reply[0] == flags
    assert int(client.get(QUEUE.gateway_slots) or 0) == reserved


@pytest.mark.parametrize(("concurrency", "max_limit"), [({}, None), ({"max": 7}, 7)])
def test_the_ranking_carries_only_a_stated_maximum(concurrency, max_limit):
    settings = gateway_settings(policy(routing={}, admission={}, jobs={}, concurrency=concurrency).spec)
    timing = {"seq": 1, "published_at": 0.0, "valid_for": 60.0}
    text = ranking_document(policy="models/m", limit=5, panic=False, endpoints=(), settings=settings, **timing)
    ranking = parse_ranking(text)
    assert (ranking.admission.max_limit, ranking.jobs.max_limit) == (max_limit, max_limit)
