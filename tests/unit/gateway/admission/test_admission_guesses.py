"""No request is refused against a guessed speed, and a target that cannot be enforced is reported."""

import pytest
from support.admission_desk import Desk
from support.serve_flags import PLAIN, fleet_for

from trimtab.contract import Admission
from trimtab_gateway.admission.counters import Refusal
from trimtab_gateway.admission.waiter import Gate, Room
from trimtab_gateway.engines.readers import vllm
from trimtab_gateway.pool.models import parse_cards

LONG = "x" * 200_000
STRICT = Admission(first_token_seconds=2.0, max_wait_seconds=0.5)


@pytest.mark.parametrize(
    ("queue_age_seconds", "outcome"),
    [(None, "sent"), (58.0, "timeout"), (61.0, "sent")],
    ids=["never", "recently", "long ago"],
)
def test_a_prefill_backlog_refuses_a_request_only_if_the_engine_has_shown_a_queue(queue_age_seconds, outcome):
    desk = Desk(admission=STRICT)
    if queue_age_seconds:
        earlier = desk.send()
        desk.report(running=0, waiting=1)
        earlier.end(succeeded=False)
        desk.clock.advance(queue_age_seconds)
    desk.report(running=0, waiting=0)
    desk.send(LONG)
    client = desk.send("y")
    assert client.waiter.gate == "prefill_time"
    desk.run_round(0.5)
    assert client.outcome == outcome


def test_a_flooding_tenant_is_refused_whatever_the_speed():
    desk = Desk(admission=STRICT)
    client = desk.arrive(LONG)
    client.waiter.room = Room(gate=Gate.PREFILL_TIME, is_flooding=True)
    desk.queue.refuse(client.waiter, Refusal.YIELDED)
    assert client.outcome == "yielded"


@pytest.mark.parametrize(
    ("counters", "seconds"),
    [
        pytest.param([], 1.2, id="no measurement"),
        pytest.param([(0, 0.0), (5000, 0.5)], 0.6, id="10,000 tokens a second"),
        pytest.param([(0, 0.0), (5000, 0.5), (10_000, 2.5)], 0.6, id="a prefill that shared its steps"),
        pytest.param([(0, 0.0), (200, 0.5)], 1.2, id="too little text"),
        pytest.param([(5000, 0.5), (0, 0.0)], 1.2, id="a restart"),
    ],
)
def test_a_deadline_leaves_time_for_the_prefill_at_the_speed_that_the_server_reports(counters, seconds):
    desk = Desk()
    for tokens, prefill_seconds in counters:
        desk.report(slots=1, prefill_tokens=tokens, prefill_seconds=prefill_seconds)
    desk.report(slots=1)
    desk.send()
    client = desk.send("x" * 40_000, is_streaming=True)
    assert client.waiter.deadline - desk.now == pytest.approx(seconds, abs=0.01)


def test_vllm_reports_its_prefill_speed():
    page = b"""vllm:num_requests_running{engine="0"} 1
vllm:request_prefill_time_seconds_sum{engine="0"} 0.5
vllm:request_prefill_kv_computed_tokens_sum{engine="0"} 900
"""
    (reading,) = vllm.parse(page).engines
    assert (reading.prefill_tokens, reading.prefill_seconds) == (900, 0.5)


@pytest.mark.parametrize(
    ("owner", "ranking", "problems"),
    [
        pytest.param("vllm", {}, [], id="vLLM"),
        pytest.param("vllm", {"combine": True}, ["requests are not combined"], id="vLLM with combining"),
        pytest.param("sglang", {}, [], id="SGLang"),
        pytest.param("other", {"admission": Admission(2.0)}, ["the SLO is not enforced for"], id="no metrics"),
        pytest.param("other", {"admission": Admission(2.0, queue="jobs")}, [], id="that, with a limit"),
        pytest.param("other", {"admission": None}, [], id="no admission control"),
    ],
)
def test_a_target_that_an_llm_server_does_not_report_is_named(owner, ranking, problems):
    desk = Desk(**ranking)
    pool = desk.service.pool
    pool.models.record(pool.servers[0].endpoint, parse_cards([{"id": "m", "owned_by": owner}]))
    found = desk.service.find_unenforced()
    assert [text[: len(start)] for text, start in zip(found, problems, strict=True)] == problems


@pytest.mark.parametrize(("slo", "count"), [("ttft=2s", 1), ("ttft=2s,latency=5s", 0)])
def test_token_targets_alone_are_reported_as_unenforced_on_other_servers(slo, count):
    service = Desk(llm=False, admission=None).service
    service.pool.settings = fleet_for("--slo", slo).common[PLAIN]
    assert len(service.find_unenforced()) == count
