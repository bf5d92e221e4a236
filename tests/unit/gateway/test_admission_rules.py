"""The rules of admission control, one table each: which engine has room, and which request is next."""

from math import inf

import pytest
from support.gateway_pools import MODEL, Pools, endpoint

from lab.clock import VirtualClock
from trimtab.contract import Admission
from trimtab_gateway.admission import room
from trimtab_gateway.admission.dispatch import Dispatcher
from trimtab_gateway.admission.order import in_fair_order
from trimtab_gateway.admission.refusal import StandingQueue
from trimtab_gateway.admission.tenants import Tenant, Tenants
from trimtab_gateway.admission.waiter import Gate, Need, Session, Waiter
from trimtab_gateway.engines.reading import EngineReading, Reading
from trimtab_gateway.request.headers import Request

SLO = Admission(first_token_seconds=2.0, inter_token_seconds=0.1)
NOW = 100.0


def llm_service(clock, servers=1):
    return Pools(clock).add("llm", range(1, servers + 1), llm=True, admission=SLO)


def waiter(tenant=None, *, arrived_at=0.0, body_bytes=0, is_retry=False, is_low_priority=False, **fields):
    headers = {":method": "POST", ":path": "/v1/completions", "x-stainless-retry-count": str(int(is_retry))}
    request = Request(headers, has_body=True, model=MODEL)
    request.body_bytes = body_bytes
    return Waiter(
        held=None,
        request=request,
        arrived_at=arrived_at,
        tenant=tenant or Tenant(""),
        priority=-1 if is_low_priority else 0,
        is_counted=True,
        is_low_priority=is_low_priority,
        has_slo=not is_low_priority,
        need=Need.ROOM,
        uncached_bytes=body_bytes,
        **fields,
    )


def decoding_engine(clock, batch_size, itl_seconds):
    """Return the state of an engine that has decoded a batch at this speed for a second, without a queue."""
    server = llm_service(clock).pool.members[endpoint(1)]
    for tokens in (100.0, 200.0, 300.0):
        clock.advance(0.5)
        reading = EngineReading(batch_size, 0, 0.1, itl_count=tokens, itl_seconds=tokens * itl_seconds)
        server.record_reading(Reading([reading]), clock.monotonic())
    return server.engines[0].state


@pytest.mark.parametrize(
    ("limits", "batch_size", "itl_seconds", "target_seconds", "has_room"),
    [
        pytest.param(room.NORMAL, 40, 0.09, 0.1, True, id="within the target"),
        pytest.param(room.NORMAL, 40, 0.11, 0.1, False, id="over the target"),
        pytest.param(room.NORMAL, 40, 0.11, None, True, id="no target"),
        pytest.param(room.NORMAL, 3, 0.5, 0.1, True, id="a small batch would be no faster with fewer"),
        pytest.param(room.OVERLOAD, 40, 0.09, 0.1, False, id="an overload keeps a margin"),
        pytest.param(room.OVERLOAD, 40, 0.07, 0.1, True, id="an overload below its margin"),
        pytest.param(room.FLOOD, 40, 0.07, 0.1, False, id="a flooding tenant keeps a wider one"),
        pytest.param(room.BACKGROUND, 40, 0.058, 0.1, False, id="a batch job keeps the widest"),
        pytest.param(room.BACKGROUND, 40, 0.05, 0.1, True, id="a batch job below its margin"),
        pytest.param(room.THROUGHPUT, 40, 0.5, 0.1, True, id="a request without an SLO ignores it"),
    ],
)
def test_an_engine_is_full_when_its_batch_reaches_the_itl_limit(
    limits, batch_size, itl_seconds, target_seconds, has_room
):
    clock = VirtualClock()
    state = decoding_engine(clock, batch_size, itl_seconds)
    rules = Admission(first_token_seconds=2.0, inter_token_seconds=target_seconds)
    assert room.find_shortage(state, limits, rules, clock.monotonic()) == (None if has_room else Gate.BATCH_SLOTS)


@pytest.mark.parametrize(
    ("work_in_flight", "work_per_request", "order"),
    [
        pytest.param({"a": 0, "b": 0}, {"a": 10, "b": 10}, "ababab", id="equal tenants take turns"),
        pytest.param({"a": 25, "b": 0}, {"a": 10, "b": 10}, "bbbaaa", id="one that is behind catches up first"),
        pytest.param({"a": 15, "b": 0}, {"a": 10, "b": 10}, "bbabaa", id="and then takes turns"),
        pytest.param({"a": 0, "b": 0}, {"a": 25, "b": 10}, "abbbaa", id="a large request counts for several"),
    ],
)
def test_within_a_round_each_request_that_is_sent_counts_against_its_tenant(work_in_flight, work_per_request, order):
    tenants = [Tenant(name, work_in_flight=work) for name, work in work_in_flight.items()]
    waiters = [waiter(tenant) for tenant in tenants for _ in range(3)]
    sent = ""
    for each in in_fair_order(waiters, NOW, is_shedding=False):
        each.tenant.work_in_flight += work_per_request[each.tenant.name]
        sent += each.tenant.name
    assert sent == order


@pytest.mark.parametrize(
    ("older", "newer", "is_shedding", "first"),
    [
        pytest.param({}, {}, False, "older", id="both are in time"),
        pytest.param({"deadline": NOW}, {}, False, "newer", id="the older one is late"),
        pytest.param({"deadline": NOW + 0.1}, {}, False, "older", id="it is not late yet"),
        pytest.param({"deadline": NOW}, {"deadline": NOW}, False, "older", id="both are late"),
        pytest.param({"is_retry": True}, {}, False, "newer", id="a retry is late already"),
        pytest.param(
            {"deadline": NOW, "session": Session(is_running=True)}, {}, False, "older", id="a session still leads"
        ),
        pytest.param({"body_bytes": 9000}, {}, True, "newer", id="under overload, the shorter one"),
        pytest.param({"body_bytes": 9000}, {"deadline": NOW}, True, "older", id="unless that is late"),
    ],
)
def test_a_request_that_can_no_longer_meet_the_slo_goes_after_those_that_can(older, newer, is_shedding, first):
    tenant = Tenant("")
    waiters = {
        "newer": waiter(tenant, arrived_at=NOW - 1.0, **{"deadline": inf, **newer}),
        "older": waiter(tenant, arrived_at=NOW - 2.0, **{"deadline": inf, **older}),
    }
    assert next(in_fair_order(waiters.values(), NOW, is_shedding=is_shedding)) is waiters[first]


@pytest.mark.parametrize(
    ("servers", "prefill_seconds", "is_low_priority", "has_foreground", "usable"),
    [
        pytest.param(3, 1.5, True, True, 2, id="a long prompt of a batch job"),
        pytest.param(3, 1.3, True, True, 3, id="a shorter one leaves time for another first token"),
        pytest.param(3, 1.5, False, True, 3, id="an ordinary request"),
        pytest.param(3, 1.5, True, False, 3, id="no other traffic"),
        pytest.param(1, 1.5, True, True, 1, id="the only engine"),
    ],
)
def test_one_engine_is_kept_free_of_long_background_prefills(
    servers, prefill_seconds, is_low_priority, has_foreground, usable
):
    clock = VirtualClock()
    service = llm_service(clock, servers)
    now = clock.monotonic()
    engines = service.pool.engines
    dispatcher = Dispatcher(service.scheduler, Tenants(), StandingQueue())
    dispatcher.has_foreground = has_foreground
    body_bytes = round(prefill_seconds / engines[0].prefill_seconds(1, now))
    request = waiter(body_bytes=body_bytes, is_low_priority=is_low_priority)
    finder = dispatcher.room_finder(SLO, now)
    assert sum(len(finder.on_engine(request, engine).engines) for engine in engines) == usable
