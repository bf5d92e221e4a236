"""The metrics and the dashboard's JSON report exactly the SLO that the policy states."""

import pytest

from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.signals import Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.sample import Fresh, Stale
from trimtab_controller.model.snapshot import Instance, Known, QueueView, ServiceSnapshot, Snapshot
from trimtab_controller.model.state import PolicyState
from trimtab_controller.model.tick import TickReport
from trimtab_controller.report.metrics import Metrics

KEY = "models/llm"
TOKEN_SLO = {"ttft": "2s", "itl": "50ms"}
HEALTHY = {"ttft": 0.25, "itl": 0.02, "latencyQuantile": 4.0, "latency": 3.5, "rate": 2.0, "inFlight": 34.0}


def server(name, **overrides):
    """An LLM server whose tokens are fast although whole responses take seconds. None removes a signal."""
    values = {Signal(signal): value for signal, value in (HEALTHY | overrides).items() if value is not None}
    samples = {signal: Fresh(value, 1.0) if isinstance(value, float) else value for signal, value in values.items()}
    return Instance(name, f"http://{name}:8000", samples)


class Reports:
    def __init__(self):
        self._metrics = Metrics()

    def tick(self, slo, servers, preset="vllm", **seen):
        """Run one tick, and return the dashboard's JSON."""
        spec = {"instances": {"selector": {"app": "llm"}}, "signals": {"preset": preset}, "slo": slo}
        metadata = {"name": "llm", "namespace": "models"}
        document = {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": metadata, "spec": spec}
        policy = LoadPolicy.model_validate(document)
        service = ServiceSnapshot(KEY, 1.0, tuple(servers), **seen)
        plan, _ = decide(policy, service, PolicyState())
        self._metrics.keep([policy])
        self._metrics.history.add(TickReport(1.0, Snapshot(1.0, {KEY: service}), (plan,)))
        return self._metrics.history.service(KEY, 1.0)

    def series(self, name, by="policy"):
        samples = (sample for family in self._metrics.registry.collect() for sample in family.samples)
        return {sample.labels[by]: sample.value for sample in samples if sample.name == name}


@pytest.fixture
def reports():
    return Reports()


@pytest.mark.parametrize(
    ("preset", "slo", "targets", "status"),
    [
        pytest.param("vllm", {"ttft": "2.5s"}, {"ttft": 2.5}, "kept", id="ttft"),
        pytest.param("vllm", TOKEN_SLO, {"ttft": 2.0, "itl": 0.05}, "kept", id="ttft and itl"),
        pytest.param("vllm", {"ttft": "2s", "latency": "9s"}, {"ttft": 2.0, "latency": 9.0}, "kept", id="both kinds"),
        pytest.param("vllm", {"latency": "500ms"}, {"latency": 0.5}, "over", id="the default value, stated"),
        pytest.param("vllm", {}, {"ttft": 2.0, "itl": 0.1}, "kept", id="an LLM without a target"),
        pytest.param("tgi", {}, {"latency": 20.0}, "kept", id="an LLM without a target or token latencies"),
        pytest.param("llama-cpp", {}, {}, "unset", id="an LLM without a target or any latency"),
        pytest.param("fastapi", {}, {"latency": 0.5}, "over", id="the default applies to other servers"),
    ],
)
def test_only_the_targets_of_the_policy_are_reported(reports, preset, slo, targets, status):
    page = reports.tick(slo, [server("a")], preset)
    assert {objective["name"]: objective["target"] for objective in page["slo"]["objectives"]} == targets
    assert page["slo"]["latency"] == targets.get("latency")
    assert page["standing"]["is"] == status
    assert reports.series("trimtab_slo_target_seconds", "objective") == targets
    assert reports.series("trimtab_slo_seconds").get(KEY) == targets.get("latency")


def test_violated_objective_is_reported_with_its_value_weighted_by_request_rate(reports):
    page = reports.tick(TOKEN_SLO, [server("a", ttft=4.0, rate=3.0), server("b", ttft=2.0, rate=1.0)])
    assert page["standing"]["text"] == "estimated p95 TTFT 3.64 s, target 2 s: violated"
    assert page["past"]["slo_ttft"] == [3.6446]
    assert page["past"]["instances"]["a"]["slo_ttft"] == [4.0]
    assert reports.series("trimtab_slo_violated", "objective") == {"ttft": 1, "itl": 0}
    assert reports.series("trimtab_slo_measured_seconds", "objective") == {
        "ttft": pytest.approx(3.64, abs=0.01),
        "itl": 0.02,
    }
    assert reports.series("trimtab_ttft_seconds", "instance") == {"a": 4.0, "b": 2.0}
    assert reports.series("trimtab_itl_seconds", "instance") == {"a": 0.02, "b": 0.02}


def test_embedding_model_without_a_target_reports_the_one_that_it_is_judged_by(reports):
    page = reports.tick({}, [server("a", ttft=None, itl=None, latencyQuantile=0.8, latency=0.5)])
    assert (page["standing"]["is"], page["slo"]["latency"], page["slo"]["ttft"]) == ("kept", 2.0, None)
    assert reports.series("trimtab_slo_target_seconds", "objective") == {"latency": 2.0}


@pytest.mark.parametrize(
    ("preset", "slo", "stated"),
    [
        pytest.param("vllm", {}, set(), id="assumed token targets"),
        pytest.param("vllm", TOKEN_SLO, {"ttft", "itl"}, id="stated token targets"),
        pytest.param("fastapi", {}, set(), id="default latency"),
        pytest.param("fastapi", {"latency": "500ms"}, {"latency"}, id="stated latency that equals the default"),
        pytest.param("fastapi", {"errors": "2%"}, {"errors"}, id="stated errors"),
    ],
)
def test_the_alert_can_tell_stated_targets_from_defaults(reports, preset, slo, stated):
    reports.tick(slo, [server("a", errors=0.0)], preset)
    series = reports.series("trimtab_slo_stated", "objective")
    assert series
    assert {objective for objective, value in series.items() if value} == stated


def test_error_rate_is_reported_against_its_target(reports):
    reports.tick(TOKEN_SLO | {"errors": "2%"}, [server("a", errors=0.25)])
    assert reports.series("trimtab_slo_violated", "objective") == {"ttft": 0, "itl": 0, "errors": 1}
    assert reports.series("trimtab_slo_target_error_ratio") == {KEY: 0.02}
    assert reports.series("trimtab_slo_measured_error_ratio") == {KEY: 0.25}


@pytest.mark.parametrize(
    ("overrides", "seen", "measured"),
    [
        pytest.param({"ttft": None}, {}, {"itl"}, id="absent"),
        pytest.param({"ttft": Stale(0.25, 300.0)}, {}, {"itl"}, id="stale"),
        pytest.param({}, {"metrics_problem": "partial response"}, set(), id="Prometheus fails"),
    ],
)
def test_objective_without_fresh_data_is_unknown_rather_than_met(reports, overrides, seen, measured):
    page = reports.tick(TOKEN_SLO, [server("a", **overrides)], **seen)
    ttft = page["slo"]["objectives"][0]
    assert (page["standing"]["is"], ttft["measured"], ttft["violated"]) == ("unknown", None, None)
    assert reports.series("trimtab_slo_violated", "objective").keys() == measured
    assert reports.series("trimtab_slo_measured_seconds", "objective").keys() == measured


def test_objective_that_only_one_server_reports_can_violate_the_slo(reports):
    page = reports.tick(TOKEN_SLO, [server("a", ttft=2.5), server("b", ttft=None)])
    assert (page["standing"]["is"], page["standing"]["text"]) == ("over", "p95 TTFT 2.5 s, target 2 s: violated")


def test_mean_latency_is_not_labelled_as_a_quantile(reports):
    page = reports.tick({"latency": "15s"}, [server("a", latencyQuantile=None)], "fastapi")
    assert [objective["summary"] for objective in page["slo"]["objectives"]] == ["mean latency 3.5 s, target 15 s: met"]


def test_chart_history_keeps_each_objective_apart_when_the_policy_changes(reports):
    reports.tick({"itl": "50ms"}, [server("a")])
    past = reports.tick({"ttft": "2s", "latency": "9s"}, [server("a")])["past"]["instances"]["a"]
    assert (past["slo_itl"], past["slo_ttft"], past["latency"]) == ([0.02, None], [None, 0.25], [3.5, 3.5])


@pytest.mark.parametrize(
    ("on_servers", "queue", "expected", "is_partial"),
    [
        pytest.param((34.0, 34.0), QueueView(0, 0), 68, False, id="requests bypass the queue"),
        pytest.param((34.0, 34.0), QueueView(0, 60, has_counters=True), 68, False, id="no double counting"),
        pytest.param((34.0, None), QueueView(0, 0), 34, True, id="one server does not report"),
        pytest.param((None, None), QueueView(0, 5, has_counters=True), 5, False, id="only the queue knows"),
        pytest.param((None, None), QueueView(0, 0), None, False, id="an unused queue knows nothing"),
    ],
)
def test_in_flight_agrees_with_the_servers(reports, on_servers, queue, expected, is_partial):
    servers = [server(name, inFlight=count) for name, count in zip("ab", on_servers, strict=True)]
    page = reports.tick(TOKEN_SLO, servers, queue=Known(queue))
    assert (page["in_flight"], page["in_flight_is_partial"]) == (expected, is_partial)
    assert page["admitted"] == queue.in_flight
    assert reports.series("trimtab_in_flight_requests").get(KEY) == expected
