"""The controller's dashboard in trouble, and while it is being used, in one Chromium tab."""

from dataclasses import replace

import pytest
import structlog
from support.decide.backlog_world import SCALING, readings
from support.decide.decide_world import hpa, instance, policy, published, scale, snapshot
from support.gpu_pool_ticks import play

from lab.clock import VirtualClock
from trimtab_common.errors import Fault
from trimtab_common.policy.store import PolicySet, PolicyStore
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.backlog import BacklogFlow, BacklogView
from trimtab_controller.model.outcome import Outcome, Result
from trimtab_controller.model.problem import Problem
from trimtab_controller.model.snapshot import Known, Snapshot, Unknown
from trimtab_controller.model.state import PolicyState
from trimtab_controller.model.tick import TickReport, apply_outcomes
from trimtab_controller.report.health import Health
from trimtab_controller.report.http import HttpServer
from trimtab_controller.report.metrics import Metrics
from trimtab_controller.report.recent_ticks import RecentTicks
from trimtab_controller.report.tick_reporter import TickReporter

POLICY = policy(routing={}, concurrency={"perInstance": 3}, slo={"latency": "1s"})
KEY = POLICY.key
OTHERS = [
    POLICY.model_copy(update={"metadata": POLICY.metadata.model_copy(update={"name": f"m{n}"})}) for n in range(30)
]
TWO = [instance("a"), instance("b")]
FILE = """\
apiVersion: trimtab/v1
kind: LoadPolicy
metadata: {{name: {name}, namespace: {namespace}}}
spec:
  instances: {{selector: {{app: web}}}}
  signals: {{preset: fastapi}}
  routing: {{}}
  slo: {{latency: {latency}}}
"""


class Dashboard:
    """A controller's reporting and HTTP server, with real decisions, and a tab that shows it."""

    def __init__(self, browser):
        self.browser = browser
        self.clock = VirtualClock(1_700_000_000.0)
        self.history = RecentTicks(self.clock)
        self.policy = POLICY
        self.history.keep([POLICY])
        self._reporter = TickReporter(structlog.get_logger(), Metrics(self.history), Health(15.0), ())
        self._state = PolicyState()
        self.server = HttpServer(("127.0.0.1", 0), self._reporter.metrics, self._reporter.health, self.history)
        self.server.start()

    def tick(self, servers, *, problems=(), outcomes=(), **seen):
        self.clock.advance(15)
        at = self.clock.time()
        service = snapshot(servers, at=at, **{"published": published(6), **seen})
        plan, self._state = decide(self.policy, service, self._state)
        plans = apply_outcomes([plan], outcomes)
        self._reporter.explain(TickReport(at, Snapshot(at, {KEY: service}, problems), plans, outcomes, acted={KEY}))

    def open(self, place, width=1280):
        self.browser.open(f"http://127.0.0.1:{self.server.port}/#/{place}", width)
        return self.text()

    def refresh(self):
        self.browser.evaluate("window.isRefreshed = false; refresh().then(() => { window.isRefreshed = true; })")
        self.browser.wait_for("window.isRefreshed")

    def text(self):
        return " ".join(self.browser.evaluate("document.body.innerText").split())

    def each(self, selector, expression):
        return self.browser.evaluate(f"[...document.querySelectorAll('{selector}')].map((node) => {expression})")


@pytest.fixture
def dashboard(browser):
    with structlog.testing.capture_logs():
        running = Dashboard(browser)
        running.tick(TWO)
        yield running
    running.server.stop()


BOTH_PAGES = pytest.mark.parametrize("place", ["", KEY], ids=["list", "service"])


@BOTH_PAGES
def test_a_rejected_edit_is_shown_with_its_line_and_the_version_in_force(dashboard, tmp_path, place):
    store = PolicyStore(tmp_path)
    namespace, name = KEY.split("/")
    for latency in ("1s", "500"):
        (tmp_path / "web.yaml").write_text(FILE.format(name=name, namespace=namespace, latency=latency))
        dashboard.history.problems.record_policies(store.refresh())
    text = dashboard.open(place)
    assert "web.yaml:8: spec.slo.latency" in text
    assert "The last good version is in force." in text
    assert "No problems" not in text


def test_a_rejected_file_is_shown_even_without_an_active_policy(dashboard):
    dashboard.history.keep([])
    dashboard.history.problems.record_policies(PolicySet(faults=(Fault("new.yaml", 7, "routng", "unknown field"),)))
    assert "new.yaml:7: routng: unknown field. This policy is not in force." in dashboard.open("")


@BOTH_PAGES
def test_without_redis_the_page_has_the_published_limit_and_the_next_step(dashboard, place):
    failed = Outcome(KEY, "publish", Result.FAILED, "connection refused", "Redis")
    dashboard.tick([*TWO, instance("c")], outcomes=(failed,), published=Unknown("connection refused"))
    text = dashboard.open(place)
    assert "Redis is unavailable" in text
    assert "--redis-url" in text
    assert "Not published:" in text
    assert "limit 6" in text


@BOTH_PAGES
def test_without_prometheus_the_page_has_the_true_age_of_its_data_and_the_next_step(dashboard, place):
    problems = (Problem("Prometheus", "connection refused"),)
    for _ in range(16):
        dashboard.tick([], problems=problems, metrics_problem="connection refused", instances_complete=False)
    text = dashboard.open(place)
    assert "Stale data: the last metrics are from 4 min ago" in text
    assert "--prometheus-url" in text


@BOTH_PAGES
def test_the_only_server_is_shown_as_down(dashboard, place):
    dashboard.tick([replace(instance("a"), signals={}, unreachable=True)])
    text = dashboard.open(place)
    assert "Server down:" in text
    assert "0 ready" in text
    assert place or "1 service, 1 with other problems" in text


@BOTH_PAGES
def test_two_outages_state_each_error_once(dashboard, place):
    errors = {"Prometheus": "http://prometheus:9090: connection refused", "Redis": "redis:6379: Connection refused"}
    dashboard.tick(
        [replace(server, signals={}) for server in TWO],
        problems=tuple(Problem(*each) for each in errors.items()),
        outcomes=(Outcome(KEY, "publish", Result.FAILED, errors["Redis"], "Redis"),),
        metrics_problem=errors["Prometheus"],
        published=Unknown(f"Redis: {errors['Redis']}"),
        queue=Unknown(f"Redis: {errors['Redis']}"),
    )
    text = dashboard.open(place)
    assert [text.count(error) for error in errors.values()] == [1, 1]
    assert "Blocked" not in text


def test_a_policys_own_prometheus_is_a_note_on_its_card_alone(dashboard):
    dashboard.history.keep([POLICY, OTHERS[0]])
    problem = Problem("Prometheus", "connection refused").limited_to([KEY])
    dashboard.tick([], problems=(problem,), metrics_problem="connection refused", instances_complete=False)
    assert dashboard.open("").count("Prometheus is unavailable") == 1
    assert dashboard.each(".service", "node.textContent.includes('Prometheus is unavailable')") == [True, False]


def test_an_old_verdict_and_an_old_error_have_their_age(dashboard):
    dashboard.history.keep([policy(interval="5m", routing={}, slo={"latency": "1s"})])
    assert "No problems. The SLO is met. Measured 1 s ago." in dashboard.open(KEY)
    dashboard.clock.advance(240)
    dashboard.refresh()
    assert "The SLO was met 4 min ago." in dashboard.text()
    assert "No problems" not in dashboard.text()

    dashboard.tick([], problems=(Problem("Prometheus", "refused"),), metrics_problem="refused")
    dashboard.clock.advance(180)
    text = dashboard.open("")
    assert "Prometheus was unavailable at the last check, 3 min ago" in text
    assert "Last evaluated 3 min ago" in text


@BOTH_PAGES
def test_a_violation_names_the_changes_since_it_began(dashboard, place):
    slow = [instance(name, latency=2.0) for name in "ab"]
    dashboard.tick(slow)
    dashboard.tick(slow[:1], published=published(6, {"a": 0.5, "b": 0.5}))
    dashboard.tick([slow[0]], published=published(3, {"a": 0.9, "b": 0.1}))
    assert "Trimtab changed limit 6 → 3." in dashboard.open(place)


def test_the_page_is_dimmed_when_the_controller_stops(dashboard):
    assert "No problems" in dashboard.open(KEY)
    assert dashboard.each("main", "getComputedStyle(node).opacity") == ["1"]
    dashboard.server.stop()
    dashboard.refresh()
    assert "unreachable since" in dashboard.text()
    assert float(*dashboard.each("main", "getComputedStyle(node).opacity")) < 1


def test_a_large_change_of_weights_is_among_the_recent_changes(dashboard):
    for _ in range(8):
        dashboard.tick([instance("a", rate=5.0, cpu=0.95, latency=0.6), instance("b")], published=Unknown("not read"))
    assert "weight a 50 % →" in dashboard.open(KEY).partition("Recent changes")[2]


def test_the_last_change_of_a_weight_has_the_current_weight_after_a_gradual_return(dashboard):
    dashboard.tick(TWO, published=Unknown("not read"))
    for server in [instance("a", rate=5.0, cpu=0.95, latency=0.6)] * 8 + [instance("a")] * 40:
        dashboard.tick([server, instance("b")], published=Unknown("not read"))
    card = dashboard.open("")
    dashboard.open(KEY)
    weights = dashboard.each("#servers td:nth-child(3)", "node.textContent")
    changes = dashboard.each("#changes td:nth-child(2)", "node.textContent")
    newest, *older = (change for change in changes if change.startswith("weight a "))
    assert newest.endswith(f", now {weights[0]}")
    assert older
    assert not any("now" in change for change in older)
    assert changes[0] in card
    still_holds = "change({ field: 'weight a', before: 0.5, after: 0.3, current: 0.301 })"
    assert dashboard.browser.evaluate(still_holds) == "weight a 50 % → 30 %"


def test_servers_keep_their_rows_and_the_focus_while_their_weights_change(dashboard):
    def tick(period):
        slow = {"rate": 5.0, "cpu": 0.95, "latency": 0.15}
        for _ in range(5):  # new servers have equal weights for a minute
            dashboard.tick([instance(f"s{number}", **({} if number % period else slow)) for number in range(100)])

    tick(3)
    dashboard.open(KEY)
    dashboard.browser.evaluate("document.getElementById('servers').focus()")
    weights = dashboard.each("#servers td:nth-child(3)", "node.textContent")
    tick(7)
    dashboard.refresh()
    assert dashboard.each("#servers td:nth-child(3)", "node.textContent") != weights
    assert dashboard.each("#servers td:first-child", "node.textContent") == [f"s{number}" for number in range(50)]
    assert dashboard.browser.evaluate("document.activeElement.id") == "servers"


def test_a_filter_narrows_the_list_and_outlasts_a_refresh_and_a_reload(dashboard):
    dashboard.history.keep([POLICY, *OTHERS])
    dashboard.open("", 360)
    dashboard.browser.evaluate("document.getElementById('service-filter').focus()")
    dashboard.browser.type(" M29")
    dashboard.refresh()
    dashboard.browser.press("Tab")
    assert dashboard.browser.evaluate("document.activeElement.id") == f"to-{OTHERS[29].key}"

    dashboard.browser.reload()
    assert "1 of 31 shown" in dashboard.text()

    dashboard.browser.evaluate("document.getElementById('service-filter').select()")
    dashboard.browser.type("<b>.*(")
    assert "0 of 31 shown" in dashboard.text()


def test_the_filter_finds_states_and_the_addresses_of_healthy_servers(dashboard):
    observed = OTHERS[0].model_copy(update={"spec": policy(mode="observe", routing={}).spec})
    dashboard.history.keep([POLICY, observed, *OTHERS[1:]])
    servers = [instance(f"pod-{number}", endpoint=f"http://10.0.0.{number}:8000") for number in range(60)]

    def find(words):
        dashboard.browser.evaluate("document.getElementById('service-filter').select()")
        dashboard.browser.type(words)
        return dashboard.each(".service", "node.id.slice(3)")

    dashboard.tick(servers)
    dashboard.open("")
    expected = {"10.0.0.9:8000": [KEY], "pod-9": [KEY], "SLO met": [KEY], "serving": [KEY], "violated": []}
    assert {words: find(words) for words in expected} == expected
    assert find("observe") == [observed.key]

    dashboard.tick([instance(name, latency=2.0) for name in "ab"])
    dashboard.refresh()
    expected = {"violated": [KEY], "SLO met": []}
    assert {words: find(words) for words in expected} == expected


@pytest.mark.parametrize("is_scrolled_away", [False, True], ids=["in view", "out of view"])
def test_a_reload_restores_the_last_focus_only_if_it_is_in_view(dashboard, is_scrolled_away):
    browser = dashboard.browser
    dashboard.history.keep([POLICY, *OTHERS])
    dashboard.open("")
    browser.evaluate(f"document.getElementById('to-{KEY}').focus()")
    browser.press("Enter")
    browser.wait_for("document.getElementById('back') !== null")
    browser.evaluate("history.back()")
    browser.wait_for(f"document.activeElement.id === 'to-{KEY}'")
    last_card = f"to-{OTHERS[-1].key}"
    browser.evaluate(f"document.getElementById('{last_card}').focus()")
    if is_scrolled_away:
        browser.evaluate("scrollTo(0, 900)")

    browser.reload()
    assert browser.evaluate("document.activeElement.id") == ("" if is_scrolled_away else last_card)


@BOTH_PAGES
def test_a_reload_keeps_the_scroll_position(dashboard, place):
    dashboard.history.keep([POLICY, *OTHERS])
    dashboard.open(place, 360)
    dashboard.browser.evaluate("scrollTo(0, 600)")
    dashboard.browser.reload()
    assert dashboard.browser.evaluate("scrollY") == 600


def test_the_status_is_not_rewritten_while_the_data_ages(dashboard):
    assert "data 1 s old" in dashboard.open(KEY)
    dashboard.browser.evaluate("window.text = statusText.firstChild")
    dashboard.clock.advance(7)
    dashboard.refresh()
    assert "data 8 s old" in dashboard.text()
    assert dashboard.browser.evaluate("text.isConnected")


def test_going_back_from_a_service_returns_to_the_same_place_in_the_list(dashboard):
    dashboard.history.keep([POLICY, *OTHERS])
    dashboard.open("")
    dashboard.browser.evaluate(f"scrollTo(0, 900); document.getElementById('to-{KEY}').click()")
    dashboard.browser.wait_for("document.getElementById('back') !== null")
    dashboard.browser.evaluate("history.back()")
    dashboard.browser.wait_for("document.querySelector('.service') !== null")
    assert dashboard.browser.evaluate("scrollY") == 900


def test_the_bar_of_weights_draws_every_server(dashboard):
    dashboard.tick([instance(f"s{number}") for number in range(500)])
    dashboard.open("")
    widths = dashboard.each(".strip rect", "node.width.baseVal.value")
    assert len(widths) == 500
    assert min(widths) > 0


def test_a_low_request_rate_is_not_shown_as_zero(dashboard):
    dashboard.tick([instance("a", rate=0.04)])
    assert "requests 0.04/s" in dashboard.open("")


@pytest.mark.parametrize("place", ["models/nope", "100%"])
def test_an_unknown_address_says_so_and_stops_loading(dashboard, place):
    text = dashboard.open(place)
    assert f"There is no active policy {place}." in text
    assert "loading" not in text


def test_every_field_has_a_label_on_a_phone(dashboard):
    dashboard.open(KEY, 360)
    labels = dashboard.each("#servers td", "getComputedStyle(node, '::before').content")
    assert labels
    assert "none" not in labels


def test_a_gpu_pool_fits_a_phone(dashboard):
    play(dashboard.history)
    assert "the models need 3 more than the pool has" in dashboard.open("", 360)


def test_the_rates_of_workers_with_metrics_are_in_tasks(dashboard):
    dashboard.tick(TWO, backlog=Known(BacklogView(listed=0)))
    text = dashboard.open(KEY)
    assert "tasks/s" in text
    assert "Tasks per second" in text
    assert "requests/s" not in text


def test_a_readable_backlog_does_not_make_old_metrics_look_live(dashboard):
    without_metrics = [replace(server, signals={}) for server in TWO]
    dashboard.tick(without_metrics, backlog=Known(BacklogView(listed=9)), metrics_problem="connection refused")
    assert "Stale data: the last metrics are from 16 s ago" in dashboard.open(KEY)


def test_without_prometheus_the_list_proves_a_violation_and_the_demand_is_called_old(dashboard):
    dashboard.policy = policy(backlog={"list": "tasks"}, slo={"latency": "1m"}, scaling=SCALING)
    dashboard.history.keep([dashboard.policy])
    cluster = {"hpa": hpa(), "scale": scale(2)}
    for _ in range(8):
        dashboard.tick(TWO, **cluster, **readings(oldest_wait_seconds=0.0, max_wait_seconds=0.0))
    text = dashboard.open(KEY)
    assert "demand 20 tasks/s arriving" in text
    assert "requests/s" not in text

    late = readings(90, flow=BacklogFlow(15.0, 80, 75), oldest_wait_seconds=75.0, max_wait_seconds=90.0)
    without_metrics = [replace(server, signals={}) for server in TWO]
    problems = (Problem("Prometheus", "connection refused"),)
    dashboard.tick(without_metrics, problems=problems, metrics_problem="connection refused", **cluster, **late)
    text = dashboard.open(KEY)
    assert "Stale data: the last metrics are from 16 s ago" in text
    assert "oldest wait 75 s to 90 s violated" in text
    assert "SLO not measured" not in text
    assert "demand, from earlier data" in text
