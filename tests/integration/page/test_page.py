"""The dashboard, rendered in Chromium from real ticks."""

import json
import re
import urllib.error
import urllib.request
from dataclasses import replace

import pytest
from support.browser import shown, text_of
from support.eventually import PATIENCE_SECONDS

from lab.clock import VirtualClock
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.signals import Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.plan import DemandCalculation, ReplicaCapacity
from trimtab_controller.model.sample import Fresh
from trimtab_controller.model.snapshot import (
    AdmissionCounters,
    HpaSpec,
    HpaView,
    Instance,
    Known,
    Published,
    QueueView,
    ScaleView,
    ServiceSnapshot,
    Snapshot,
)
from trimtab_controller.model.state import PolicyState
from trimtab_controller.model.tick import TickReport
from trimtab_controller.report.health import Health
from trimtab_controller.report.http import HttpServer
from trimtab_controller.report.metrics import Metrics
from trimtab_controller.report.recent_ticks import MAX_TICKS, RecentTicks

KEY, START, INTERVAL = "models/web", 1_700_000_000.0, 15.0
HOSTILE = "<img src=x onerror=document.title='taken'>"


def policy(name="web", **spec):
    return LoadPolicy.model_validate(
        {
            "apiVersion": "trimtab/v1",
            "kind": "LoadPolicy",
            "metadata": {"name": name, "namespace": "models"},
            "spec": {
                "instances": {"selector": {"app": name}, "endpoint": "http://{key}:8000"},
                "signals": {"preset": "fastapi"},
                "routing": {},
                **spec,
            },
        }
    )


def played(history, rules, latencies, ticks=8, hit_rates=None, refused_rps=None, rates=None):
    """So many real ticks of a fleet in which each instance answers as fast as given."""
    memory, weights = PolicyState(), {}
    for number in range(ticks):
        at = START + number * INTERVAL
        signals = {
            name: {Signal.LATENCY: Fresh(s, 1.0), Signal.RATE: Fresh(10.0, 1.0)} for name, s in latencies.items()
        }
        for name, rate in (rates or {}).items():
            signals[name][Signal.RATE] = Fresh(rate, 1.0)
        optional = {name: {Signal.CACHE_HIT_RATE: hit_rate} for name, hit_rate in (hit_rates or {}).items()}
        instances = tuple(
            Instance(name, f"http://{name}:8000", seen, optional_signals=optional.get(name, {}))
            for name, seen in signals.items()
        )
        service = ServiceSnapshot(rules.key, at, instances, published=Known(Published(number, 1, None, weights)))
        if refused_rps is not None:
            admitted, refused = 300 * number, round(refused_rps * INTERVAL) * number
            counters = AdmissionCounters(START, admitted + refused, admitted, refused, waiting=7, in_flight=10)
            service = replace(service, admission=Known(counters))
        plan, memory = decide(rules, service, memory)
        weights = {row.instance: row.weight for row in plan.publish.endpoints}
        history.add(TickReport(at, Snapshot(at, {rules.key: service}), (plan,), acted=frozenset({rules.key})))


@pytest.fixture
def history():
    return RecentTicks(VirtualClock(START + 2 * INTERVAL))


@pytest.fixture
def url(history):
    server = HttpServer(("127.0.0.1", 0), Metrics(), Health(15.0), history)
    server.start()
    yield f"http://127.0.0.1:{server.port}"
    server.stop()


def ask(url):
    with urllib.request.urlopen(url, timeout=PATIENCE_SECONDS) as answer:
        return json.load(answer)


def test_replica_names_the_owners_of_the_other_policies(history, url, tmp_path):
    history.keep([policy()])
    played(history, policy(), {"web-a": 0.1, "web-b": 0.1})
    history.elsewhere = {f"models/p{number}": "trimtab-b" for number in range(8)} | {"models/llm": "trimtab-c"}
    page, said = shown(f"{url}/", tmp_path)
    assert said == []
    assert KEY in page
    assert "trimtab-b manages models/p0, models/p1, models/p2, models/p3, models/p4, models/p5 and 2 more." in page
    assert "trimtab-c manages models/llm." in page
    page, _ = shown(f"{url}/#/models/llm", tmp_path)
    assert "The replica trimtab-c manages models/llm." in page


def test_dashboard_shows_the_slow_instance_and_its_weight(history, url, tmp_path):
    history.keep([policy()])
    played(history, policy(), {"web-a": 0.1, "web-b": 0.1, "web-c": 0.11, "web-d": 3.0})
    page, said = shown(f"{url}/#/{KEY}", tmp_path)
    assert said == []
    share = next(row["weight"] for row in ask(f"{url}/services/{KEY}")["instances"] if row["instance"] == "web-d")
    notes = re.search(r'<ul class="notes">.*?</ul>', page).group()
    assert "web-d" in notes
    assert (
        ("ejected" in notes)
        if share == 0.0
        else ("web-d has a mean latency of 3.00 s, against 100 ms on the others" in notes)
    )
    assert page.count("<svg") >= 2
    assert "cache hit" not in page


def test_dashboard_of_an_llm_shows_cache_hit_rates_and_calls_no_long_answer_slow(history, url, tmp_path):
    rules = policy(signals={"preset": "vllm"})
    history.keep([rules])
    played(history, rules, {"web-a": 0.1, "web-b": 0.1, "web-c": 3.0}, hit_rates={"web-a": 0.9, "web-b": 0.5})
    page, said = shown(f"{url}/#/{KEY}", tmp_path)
    assert said == []
    assert re.findall(r'data-head="cache hits">(.*?)<', page) == ["90 %", "50 %", "\N{EN DASH}"]
    assert re.search(r"Prefix cache hit rate</h2><span[^>]*>70 %", page)
    assert "has a mean latency of" not in page


def test_cache_aware_service_shows_measured_shares_beside_equal_weights(history, url, tmp_path):
    rules = policy(signals={"preset": "vllm"})
    history.keep([rules])
    played(history, rules, {"web-a": 0.1, "web-b": 0.1}, rates={"web-a": 9.0, "web-b": 1.0})
    page, said = shown(f"{url}/#/{KEY}", tmp_path)
    assert said == []
    assert re.findall(r'data-head="weight">(.*?)<', page) == ["50 %", "50 %"]
    assert re.findall(r'data-head="share of requests">(.*?)<', page) == ["90 %", "10 %"]
    overview, _ = shown(url, tmp_path)
    assert 'aria-label="shares: web-a 90 %, web-b 10 %"' in overview


def test_idle_cache_aware_service_says_that_its_shares_are_not_measured(history, url, tmp_path):
    rules = policy(signals={"preset": "vllm"})
    history.keep([rules])
    played(history, rules, {"web-a": 0.1, "web-b": 0.1}, rates={"web-a": 0.0, "web-b": 0.0})
    assert "The share is not measured: no recent requests." in shown(f"{url}/#/{KEY}", tmp_path)[0]
    assert "traffic of 2 servers not measured" in text_of(shown(url, tmp_path)[0])


def test_dashboard_shows_refusals_at_the_gateway_as_slo_violations(history, url, tmp_path):
    rules = policy(signals={"preset": "vllm"}, admission={})
    history.keep([rules])
    played(history, rules, {"web-a": 0.1, "web-b": 0.1}, refused_rps=5)
    page, said = shown(f"{url}/#/{KEY}", tmp_path)
    assert said == []
    assert "SLO violated" in page
    assert "20.0% of the requests were refused or late at the gateway" in page
    assert re.search(r"In flight and waiting</h2><span[^>]*>10, 7 waiting", page)
    assert re.search(r"SLO violations at the gateway, per second</h2><span[^>]*>5 refused, 0 late", page)


def ticked(history, rules, *, seconds=(0.1, 0.1), ticks=3, weights=None, **seen):
    """Ticks of a fleet in which all answer alike, with what else is seen."""
    memory = PolicyState()
    instances = tuple(
        Instance(name, f"http://{name}:8000", {Signal.LATENCY_QUANTILE: Fresh(s, 1.0), Signal.RATE: Fresh(10.0, 1.0)})
        for name, s in zip(("web-a", "web-b"), seconds, strict=False)
    )
    for number in range(ticks):
        at = START + number * INTERVAL
        service = ServiceSnapshot(
            rules.key, at, instances, published=Known(Published(number, 1, None, weights or {}, at)), **seen
        )
        plan, memory = decide(rules, service, memory)
        history.add(TickReport(at, Snapshot(at, {rules.key: service}), (plan,), acted=frozenset({rules.key})))


@pytest.mark.parametrize(
    ("seen", "first"),
    [
        pytest.param({}, "No problems. The SLO is met.", id="well"),
        pytest.param({"seconds": (2.0, 2.1)}, "SLO violated.*latency 2.*target 0.5 s: violated", id="all over"),
        pytest.param({"seconds": (), "metrics_problem": "no answer"}, "SLO not measured.*no answer", id="no data"),
        pytest.param({"seconds": (), "scale": Known(ScaleView(0, 0))}, "Scaled to zero.*no replica runs", id="asleep"),
    ],
)
def test_headline_reports_the_slo_status(history, url, tmp_path, seen, first):
    rules = policy(slo={"latency": "500ms"})
    history.keep([rules])
    ticked(history, rules, **seen)
    page, said = shown(f"{url}/#/{KEY}", tmp_path)
    assert said == []
    assert re.search(first, re.sub("<[^>]*>", "", page.partition("</h1>")[2].partition("<section")[0]))


def llm_page(history, url, folder, place, slo, ttft=0.2, capacity=None, demand=None, **seen):
    """The page of two LLM servers with 34 requests in flight each, whose whole responses take seconds."""
    rules = policy(signals={"preset": "vllm"}, slo=slo, concurrency={})
    values = {Signal.TTFT: ttft, Signal.ITL: 0.02, Signal.LATENCY_QUANTILE: 4.2, Signal.LATENCY: 3.5}
    values |= {Signal.RATE: 5.0, Signal.IN_FLIGHT: 34.0}
    samples = {signal: Fresh(value, 1.0) for signal, value in values.items() if value is not None}
    instances = tuple(Instance(name, f"http://{name}:8000", samples) for name in ("web-a", "web-b"))
    history.keep([rules])
    memory = PolicyState()
    for number in range(3):
        at = START + number * INTERVAL
        service = ServiceSnapshot(KEY, at, instances, queue=Known(QueueView(0, 0)), **seen)
        plan, memory = decide(rules, service, memory)
        plan = replace(plan, capacity=capacity, demand=demand)
        history.add(TickReport(at, Snapshot(at, {KEY: service}), (plan,), acted=frozenset({KEY})))
    page, said = shown(f"{url}/#/{place}", folder)
    assert said == []
    return page


BOTH_PAGES = pytest.mark.parametrize("place", ["", KEY], ids=["list", "service"])


@BOTH_PAGES
def test_healthy_llm_shows_its_token_targets_and_nothing_in_red(history, url, tmp_path, place):
    page = llm_page(history, url, tmp_path, place, {"ttft": "2s", "itl": "50ms"})
    assert "p95 TTFT 200 ms target 2.00 s p95 ITL 20 ms target 50 ms" in text_of(page)
    assert "in flight 68" in text_of(page)
    assert "500 ms" not in page
    assert not re.search(r'class="[^"]*\b(bad|odd)\b', page)


@pytest.mark.parametrize(("is_measured", "words"), [(True, "3.21/s measured"), (False, "at least 3.21/s lower bound")])
def test_capacity_is_shown_as_measured_or_as_a_lower_bound(history, url, tmp_path, is_measured, words):
    page = llm_page(history, url, tmp_path, KEY, {"ttft": "2s"}, capacity=ReplicaCapacity(3.214, is_measured))
    assert f"capacity per replica {words}" in text_of(page)


def test_the_demand_calculation_is_shown(history, url, tmp_path):
    demand = DemandCalculation("tokens/s", 8412.0, 1.2, 1503.0, 7)
    page = llm_page(history, url, tmp_path, KEY, {"ttft": "2s"}, demand=demand)
    assert f"demand {demand}" in text_of(page)


@BOTH_PAGES
def test_only_the_violated_objective_is_marked(history, url, tmp_path, place):
    text = text_of(llm_page(history, url, tmp_path, place, {"ttft": "2s", "latency": "10s"}, ttft=3.0))
    assert "p95 TTFT 3.00 s violated target 2.00 s p95 latency 4.20 s target 10 s" in text
    assert "p95 TTFT 3 s, target 2 s: violated" in text


@BOTH_PAGES
def test_violation_is_shown_with_the_reason_why_no_replicas_are_added(history, url, tmp_path, place):
    rules = policy(slo={"latency": "500ms"}, scaling={"scaleTargetRef": {"name": "web"}}, mode="enforce")
    history.keep([rules])
    hpa = HpaView(HpaSpec("Deployment", "web", 1, 2, ()), "web", adopted=True)
    ticked(history, rules, seconds=(2.0, 2.1), hpa=Known(hpa), scale=Known(ScaleView(2, 2)))
    page, said = shown(f"{url}/#/{place}", tmp_path)
    assert said == []
    assert re.search(r"SLO violated .* Trimtab adds no replicas: .*already at 2, the HPA's maximum\.", text_of(page))


def test_overview_shows_starting_replicas_instead_of_saying_that_none_are_added(history, url, tmp_path):
    scaling = {"scaleTargetRef": {"name": "web"}, "minReplicas": 2, "maxReplicas": 5}
    rules = policy(slo={"latency": "500ms"}, scaling=scaling, mode="enforce")
    history.keep([rules])
    hpa = HpaView(HpaSpec("Deployment", "web", 5, 5, ()), "web", adopted=True)
    ticked(history, rules, seconds=(2.0, 2.1), hpa=Known(hpa), scale=Known(ScaleView(5, 5)))
    text = text_of(shown(url, tmp_path)[0])
    assert "Waiting for replicas: 2 of 5 ready" in text
    assert "adds no replicas" not in text
    assert ask(f"{url}/services")["services"][0]["scale_up"]["state"] == "waiting"


@BOTH_PAGES
def test_objective_without_data_is_unknown_and_the_slo_is_not_called_met(history, url, tmp_path, place):
    text = text_of(llm_page(history, url, tmp_path, place, {"ttft": "2s", "itl": "50ms"}, ttft=None))
    assert "p95 TTFT unknown target 2.00 s" in text
    assert "SLO not measured" in text
    assert "is met" not in text


def test_service_page_charts_each_objective_and_the_replica_bounds(history, url, tmp_path):
    seen = {"hpa": Known(HpaView(HpaSpec("Deployment", "web", 2, 9, ()))), "scale": Known(ScaleView(3, 3))}
    page = llm_page(history, url, tmp_path, KEY, {"ttft": "2s", "itl": "50ms"}, **seen)
    charts = {title: text_of(svg) for title, svg in re.findall(r'<svg[^>]*aria-label="(.*?)">(.*?)</svg>', page)}
    assert [title for title in charts if "target" in charts[title]] == [
        "Time to first token, p95",
        "Inter-token latency, p95",
    ]
    assert "min 2" in charts["Replicas and bounds"]
    assert "max 9" in charts["Replicas and bounds"]
    assert re.findall(r'data-head="p95 TTFT">(.*?)<', page) == ["200 ms", "200 ms"]
    assert re.findall(r'data-head="in flight">(.*?)<', page) == ["34", "34"]
    assert re.search(r"In flight and limit</h2><span[^>]*>68<", page)


def test_slo_violation_is_dated_from_its_first_tick(history, url):
    rules = policy(slo={"latency": "500ms"})
    history.keep([rules])
    ticked(history, rules, ticks=2)
    assert ask(f"{url}/services/{KEY}")["standing"] == {"is": "kept", "since": START, "text": ""}
    ticked(history, rules, seconds=(2.0, 2.0), ticks=4)
    assert ask(f"{url}/services")["services"][0]["standing"]["since"] == START


def test_published_weights_stay_visible_while_no_instance_is_observed(history, url):
    history.keep([policy()])
    weights = {"web-a": 0.75, "web-b": 0.25}
    ticked(history, policy(), seconds=(), weights=weights, metrics_problem="no answer", instances_complete=False)
    rows = ask(f"{url}/services/{KEY}")["instances"]
    assert {row["instance"]: row["weight"] for row in rows} == weights


def test_the_first_page_lists_services_with_the_worst_first(history, url, tmp_path):
    well, ill = policy("a-well"), policy("b-ill")
    history.keep([well, ill])
    played(history, well, {"a-1": 0.1, "a-2": 0.1})
    played(history, ill, {"b-1": 0.1, "b-2": 0.1, "b-3": 5.0})
    page, said = shown(url, tmp_path)
    assert said == []
    assert page.index("models/b-ill") < page.index("models/a-well")


def test_a_name_with_markup_is_shown_as_text(history, url, tmp_path):
    history.keep([policy()])
    played(history, policy(), {HOSTILE: 0.1, "web-b": 0.1})
    page, said = shown(f"{url}/#/{KEY}", tmp_path)
    assert said == []
    assert "<title>models/web" in page
    assert "<img" not in page


def test_a_thousand_instances_make_a_short_page(history, url, tmp_path):
    history.keep([policy()])
    played(history, policy(), {f"web-{n}": 0.1 for n in range(1000)}, ticks=3)
    page, said = shown(f"{url}/#/{KEY}", tmp_path)
    assert said == []
    assert "Show 950 more" in page
    assert page.count("<tr>") < 100


def test_tick_history_is_bounded_and_removed_with_its_policy(history, url):
    history.keep([policy()])
    played(history, policy(), {"web-a": 0.1, "web-b": 0.2}, ticks=MAX_TICKS + 5)
    past = ask(f"{url}/services/{KEY}")["past"]
    assert len(past["at"]) == MAX_TICKS
    assert past["instances"]["web-b"]["latency"][-1] == 0.2
    history.keep([])
    assert ask(f"{url}/services")["services"] == []
    with pytest.raises(urllib.error.HTTPError, match="404") as missing:
        ask(f"{url}/services/{KEY}")
    missing.value.close()


def test_schedules_of_the_next_day_are_shown(history, url):
    office = {"name": "office", "from": "00:00", "to": "23:59", "timezone": "UTC", "minReplicas": 4}
    rules = policy(
        scaling={"scaleTargetRef": {"name": "web"}, "minReplicas": 2, "maxReplicas": 9, "schedules": [office]}
    )
    history.keep([rules])
    found = ask(f"{url}/services/{KEY}")["schedules"]
    assert {(one["name"], one["min_replicas"]) for one in found} == {("office", 4)}
