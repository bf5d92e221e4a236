"""The gateway's dashboard, rendered in Chromium."""

import asyncio
import re
from html import escape
from unittest.mock import AsyncMock

import pytest
from support.admission_fleet import Fleet
from support.browser import shown, text_of
from support.gateway_dashboard import running_dashboard
from support.gateway_pools import answer, change_settings, endpoint

from trimtab.contract import Admission, Endpoint, GatewaySettings, ranking_document
from trimtab_gateway.admission.counters import Refusal
from trimtab_gateway.dashboard.data import DashboardData
from trimtab_gateway.pool.model_client import ModelClient, ModelListError
from trimtab_gateway.pool.models import parse_cards

MARKUP = "<img src=x onerror=document.title='taken'>"
MISSING = "\N{EN DASH}"


@pytest.fixture
def gateway(clock):
    with running_dashboard(clock) as dashboard:
        yield dashboard


@pytest.fixture
def render(gateway, tmp_path):
    def render(fragment="", *, expects_errors=False, **options):
        page, console = gateway.while_running(shown, f"{gateway.url}/trimtab{fragment}", tmp_path, **options)
        assert expects_errors or console == []
        return page

    return render


def cells(page, heading):
    return [text_of(cell) for cell in re.findall(f'data-head="{heading}">(.*?)</td>', page)]


def test_an_llm_shows_its_slo_its_queue_and_each_servers_figures(gateway, render):
    admission = Admission(first_token_seconds=2.0, inter_token_seconds=0.1)
    service = gateway.add("chat", [1, 2], llm=True, prefix_aware=True, admission=admission)
    service.pool.health.record_probe(service.pool.members.by_endpoint[endpoint(1)], "Connection refused")
    service.outcomes.period[""].refused[Refusal.TIMEOUT] += 3
    for _ in range(2):
        assignment = gateway.route(input="x" * 100_000)
        gateway.pass_time(0.25)
        assignment.on_first_token()
    page = render()
    assert "Model: m" in text_of(page)
    assert "TTFT target 2.00 s ITL target 100 ms" in text_of(page)
    assert f"waiting 0 mean wait {MISSING} refused 3 timed out: 3" in text_of(page)
    assert cells(page, "health") == ["down Connection refused", "healthy"]
    assert cells(page, "share of requests") == [MISSING, MISSING]  # none has ended
    assert cells(page, "in flight") == ["0", "2"]
    assert cells(page, "est. cache hits") == [MISSING, "48 %"]  # the whole blocks of the second prompt
    assert cells(page, "mean TTFT") == [MISSING, "250 ms"]


def test_a_flooding_tenant_is_listed_as_yielding_and_its_name_stays_text(gateway, render):
    Fleet(pools=gateway).play(15, 30, tenants=["light", *[MARKUP] * 15])
    page = render()
    assert cells(page, "why") == ["has more than its share"]
    assert "&lt;img" in page
    assert "<img" not in page


def test_a_batch_job_is_shown_to_wait_for_the_kv_cache(gateway, render):
    fleet = Fleet(pools=gateway)
    fleet.change_engines(kv_cache_tokens=2200)
    fleet.send(2000, 150)
    fleet.wait(1.0)
    fleet.send(priority="low")
    assert cells(render(), "waiting for") == ["room in a KV cache"]


def test_a_service_that_is_not_an_llm_shows_latency_instead_of_ttft(gateway, render):
    gateway.add("web", [1])
    gateway.play(3, lambda _: (200, 0.05))
    page = render()
    assert cells(page, "mean latency") == ["50 ms"]
    assert "TTFT" not in page
    assert "cache" not in page


def test_model_and_server_names_with_markup_stay_text(gateway, render, clock):
    pool = gateway.add(MARKUP, [1]).pool
    rows = [Endpoint(name, name, 1, 0.5, "serving") for name in (endpoint(1), f"http://host/{MARKUP}")]
    timing = {"seq": 9, "published_at": clock.time(), "valid_for": 900}
    ranking = ranking_document(policy=pool.policy, endpoints=rows, limit=None, panic=False, **timing)
    assert pool.state._ranking_cache.offer(ranking, clock.time())
    pool.models.record(endpoint(1), parse_cards([{"id": MARKUP}]))
    pool.health.record_probe(pool.members.by_endpoint[endpoint(1)], MARKUP)
    pool.members.by_endpoint[endpoint(1)].description = MARKUP
    page = render()
    escaped = MARKUP.replace("<", "&lt;").replace(">", "&gt;")
    assert f"Model: {escaped}" in page
    assert f"http://host/{escaped}" in cells(page, "server")
    assert f"{endpoint(1)} {escaped}" in cells(page, "server")
    assert f"down {escaped}" in cells(page, "health")
    assert "<title>Trimtab gateway" in page
    assert "<img" not in re.sub('id="[^"]*"', "", page)


def red_texts(page):
    return re.findall(r'class="[^"]*\b(?:bad|odd)\b[^"]*"[^>]*>([^<]*)', page)


@pytest.mark.parametrize(("status", "label", "is_red"), [(400, "4xx", False), (500, "5xx", True)])
def test_failed_requests_are_shown_and_red_unless_the_client_is_at_fault(gateway, render, status, label, is_red):
    gateway.add("web", [1])
    answer(gateway.route(), status)
    page = render()
    assert f"failed 1 status {label}: 1" in text_of(page)
    assert ("1" in red_texts(page)) is is_red


def test_an_idle_fleet_shows_its_roles_and_nothing_red(gateway, render):
    gateway.add("p", [1], llm=True)
    gateway.add("d", [2], settings=GatewaySettings(llm=True, prefill="p"))
    gateway.pass_time(30)
    page = render()
    assert "models/d decode role" in text_of(page)
    assert "models/p prefill role" in text_of(page)
    decode_page = render("#/models/d")
    assert "No bottleneck" in decode_page
    assert f"Output tokens per second {MISSING} No engine has reported" in text_of(decode_page)
    assert red_texts(page + decode_page) == []


@pytest.mark.parametrize("has_slo", [True, False])
def test_an_overload_is_red_only_against_a_stated_slo(gateway, render, has_slo):
    fleet = Fleet(pools=gateway)
    change_settings(fleet.service.pool, has_stated_slo=has_slo)
    fleet.change_engines(slots=4)
    gateway.play_fleet(fleet, 20, 6, input_tokens=200, output_tokens=100)
    for _ in range(10):
        fleet.service.scheduler.metrics.ttft_seconds.observe(9.0)
    page = render()
    assert "Slots are the bottleneck" in page
    assert (cells(page, "health"), cells(page, "slots in use")) == (["healthy"], ["4 of 4"])
    assert page.count("<svg viewBox") == 4
    assert page.count('<line class="slo"') == (2 if has_slo else 0)
    assert bool(red_texts(page)) == ("above the target" in page) == has_slo


def test_a_dead_server_is_the_only_red_and_the_page_fits_360_px(gateway, render, tmp_path):
    fleet = Fleet(2, pools=gateway)
    pool = fleet.service.pool
    pool.health.record_probe(pool.members.by_endpoint[endpoint(1)], "x" * 200)
    gateway.play_fleet(fleet, 20, 1)
    page = render()
    assert red_texts(page) == ["1 of 2", "down"]
    assert "bottleneck good" not in page
    assert cells(page, "queue") == [MISSING, "0"]
    # Chromium's window cannot be this narrow, so a frame lays out the rendered page.
    content = f"<!doctype html><style>{gateway.request('/trimtab/page.css').text}</style>"
    content += page[page.index("<header") : page.index("<noscript")]
    boxes = "[...this.contentDocument.querySelectorAll('html, .panel, .scroll')]"
    measure = f"document.title = {boxes}.filter(box => box.scrollWidth > box.clientWidth).length + ' too wide'"
    frame = tmp_path / "frame.html"
    frame.write_text(f'<iframe width="360" onload="{measure}" srcdoc="{escape(content)}"></iframe>', "utf-8-sig")
    assert "<title>0 too wide" in shown(frame.as_uri(), tmp_path / "profile")[0]


def test_a_dead_server_gets_one_banner_although_its_model_list_fails_too(gateway, render, monkeypatch):
    monkeypatch.setattr(ModelClient, "fetch", AsyncMock(side_effect=ModelListError("Connection refused")))
    service = gateway.add("chat", [1], llm=True)
    monkeypatch.setattr(service.pool.models, "unasked", lambda: [endpoint(1)])
    discovery = gateway.loop.create_task(service.discovery.run())
    gateway.pass_time(1)
    discovery.cancel()
    gateway.loop.run_until_complete(asyncio.wait([discovery]))
    assert f"cannot read the models of {endpoint(1)}: Connection refused" in gateway.services()[0]["problems"]
    service.pool.health.record_probe(service.pool.members.by_endpoint[endpoint(1)], "Connection refused")
    banners = re.findall("<li id=[^>]*>(.*?)</li>", render())
    assert [banner for banner in banners if endpoint(1) in banner] == [f"{endpoint(1)} is down (Connection refused)"]


def test_a_large_fleet_makes_a_short_page(gateway, render):
    gateway.add("chat", range(1, 201), llm=True)
    page = render()
    assert cells(page, "server") == [endpoint(number) for number in range(1, 51)]
    assert "servers up 200 of 200" in text_of(page)
    assert "Show 150 more" in page


@pytest.mark.parametrize(
    ("answers", "message"), [(0, "The gateway is unreachable"), (1, "The gateway has been unreachable since")]
)
def test_the_page_says_when_the_gateway_stops_answering(gateway, render, monkeypatch, answers, message):
    gateway.add("web", [1])
    remaining = [DashboardData.services] * answers

    def services(data, viewer):
        if not remaining:
            raise TimeoutError
        return remaining.pop()(data, viewer)

    monkeypatch.setattr(DashboardData, "services", services)
    page = render(expects_errors=True, virtual_ms=3000)
    assert message in page
    assert '<main id="main" class="old">' in page
    assert len(cells(page, "server")) == answers


def test_a_server_that_swaps_shows_its_model_as_text(gateway, render):
    pool = gateway.add("images", [1, 2]).pool
    pool.load_time.seconds = 1.5
    cache = pool.members.by_endpoint[endpoint(1)].model_cache
    cache.record_use_elsewhere(MARKUP, 0.0)
    cache.loads = 2
    cache.load_seconds = 3.0
    gateway.pass_time(30)
    page = render()
    assert "model load time 1.50 s" in text_of(page)
    assert cells(page, "time loading") == ["10 %", "0 %"]
    assert "&lt;img" in page
    assert "<img" not in page


def test_slow_and_failed_requests_show_their_reasons_and_their_markup_stays_text(gateway, render):
    service = gateway.add("web", [1])
    gateway.pass_time(1)
    gateway.end_request(service, f"/generate/{MARKUP}?key=private", wait_seconds=5.0, model=MARKUP)
    gateway.end_request(service, "/tasks/1234", status=500, tenant=MARKUP, model="sk-private")
    gateway.pass_time(10)
    page = render()
    escaped = escape(MARKUP, quote=False)
    assert cells(page, "request") == [f"POST /generate/* {escaped}", f"POST /tasks/* *, {escaped}"]
    assert cells(page, "latency") == ["5.50 s", "500 ms"]
    assert cells(page, "waited for") == ["slot"] * 2
    assert cells(page, "chosen by") == ["only_server"] * 2
    assert cells(page, "result") == ["500 server_error"]
    assert {"total", "wait", "server"} <= set(re.findall(r">(\w+)</text>", page))
    assert "<img" not in page


def test_a_path_with_markup_stays_text_even_if_it_is_not_redacted(gateway, render, monkeypatch):
    monkeypatch.setattr("trimtab_gateway.dashboard.recent_requests.redact_path", lambda path, _: path)
    gateway.end_request(gateway.add("web", [1]), f"/{MARKUP}")
    assert cells(render(), "request") == [f"POST /{escape(MARKUP, quote=False)}"]
