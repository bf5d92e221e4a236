"""The Grafana dashboard queries only metrics that the controller and the gateway export."""

import json
import re
from pathlib import Path

import pytest
import yaml
from support.gateway_series import GATEWAY_SERIES

from trimtab_controller.report.metrics import Metrics

DASHBOARD = json.loads((Path(__file__).parents[3] / "manifests/components/dashboard/trimtab.json").read_text())
PANELS = [panel for panel in DASHBOARD["panels"] if panel["type"] != "row"]
QUERIES = [(target["expr"], target.get("legendFormat", "")) for panel in PANELS for target in panel["targets"]]
TARGETS = {"namespace", "pod"}
"""Labels that Prometheus puts on each series of a pod."""
SUFFIXES = {"counter": ("_total",), "histogram": ("_bucket", "_sum", "_count"), "gauge": ("",)}


def exported():
    """Labels by name of the series."""
    gateway = {name: TARGETS | labels for name, labels in GATEWAY_SERIES.items()}
    return gateway | {
        family.name + suffix: TARGETS | set(collector._labelnames) | ({"le"} if suffix == "_bucket" else set())
        for collector in Metrics().registry._collector_to_names
        for family in collector.describe()
        for suffix in SUFFIXES[family.type]
    }


def words(text):
    return set(re.findall(r"\w+", text))


@pytest.mark.parametrize(("query", "legend"), QUERIES, ids=[query for query, _ in QUERIES])
def test_each_query_names_series_and_labels_that_exist(query, legend):
    labels = exported()
    asked = re.findall(r"(trimtab_\w+)(?:\{(.*?)\})?", query)
    assert asked
    assert {name for name, _ in asked} <= labels.keys()
    for name, selector in asked:
        assert set(re.findall(r"(\w+)\s*[!=]", selector)) <= labels[name]
    grouped = set.union(set(), *(words(by) for by in re.findall(r"\b(?:by|on) \((.*?)\)", query)))
    assert grouped <= set.union(*(labels[name] for name, _ in asked))
    assert set(re.findall(r"{{(\w+)}}", legend)) <= grouped


def test_policy_selector_lists_the_policies_with_samples():
    (policy,) = (v for v in DASHBOARD["templating"]["list"] if v["name"] == "policy")
    name, label = re.fullmatch(r"label_values\((\w+), (\w+)\)", policy["query"]["query"]).groups()
    assert label in exported()[name]


def test_promtool_can_read_each_query(promtool, tmp_path):
    filled = [query.replace("$__rate_interval", "1m") for query, _ in QUERIES]
    rules = [{"record": f"panel:{n}", "expr": query} for n, query in enumerate(filled)]
    (tmp_path / "rules.yaml").write_text(yaml.safe_dump({"groups": [{"name": "dashboard", "rules": rules}]}))
    done = promtool("check", "rules", "rules.yaml")
    assert done.returncode == 0, done.stderr


def test_admission_panels_add_up_the_gateways_of_one_policy(promtool, tmp_path):
    increase_per_minute = {
        'refused_total{policy="m",reason="timeout",pod="POD"}': 120,
        'refused_total{policy="other",reason="timeout",pod="POD"}': 6000,
        'late_total{policy="m",pod="POD"}': 60,
        'wait_seconds_count{policy="m",pod="POD"}': 360,
        'wait_seconds_bucket{policy="m",le="1",pod="POD"}': 180,
        'wait_seconds_bucket{policy="m",le="2",pod="POD"}': 360,
        'wait_seconds_bucket{policy="m",le="+Inf",pod="POD"}': 360,
        'unrouted_total{reason="unknown_model",pod="POD"}': 30,
    }
    values = {name: f"0+{step}x10" for name, step in increase_per_minute.items()}
    values['waiting_requests{policy="m",pod="POD"}'] = "7+0x10"
    series = [
        {"series": f"trimtab_gateway_{name.replace('POD', pod)}", "values": samples}
        for name, samples in values.items()
        for pod in ("g-0", "g-1")
    ]
    expected = {
        ("Queue length", "A"): ("{}", 14),
        ("Waiting time", "A"): ("{}", 1),
        ("Refusals by reason", "A"): ('{reason="timeout"}', 4),
        ("SLO violations at the gateway", "A"): ("{}", 0.25),
        ("SLO violations at the gateway", "B"): ("{}", 0.125),
        ("Unrouted requests", "A"): ('{reason="unknown_model"}', 1),
    }
    queries = {(panel["title"], target["refId"]): target["expr"] for panel in PANELS for target in panel["targets"]}
    checks = [
        {
            "expr": queries[target].replace("$__rate_interval", "4m").replace("$policy", "m"),
            "eval_time": "10m",
            "exp_samples": [{"labels": labels, "value": value}],
        }
        for target, (labels, value) in expected.items()
    ]
    test = {"interval": "1m", "input_series": series, "promql_expr_test": checks}
    (tmp_path / "test.yaml").write_text(yaml.safe_dump({"tests": [test]}))
    done = promtool("test", "rules", "test.yaml")
    assert done.returncode == 0, done.stdout + done.stderr


def test_service_table_compares_each_objective_with_its_own_target(promtool, tmp_path):
    values = {
        'trimtab_slo_target_seconds{policy="llm",objective="ttft"}': 2,
        'trimtab_slo_measured_seconds{policy="llm",objective="ttft"}': 0.5,
        'trimtab_slo_target_seconds{policy="llm",objective="itl"}': 0.05,
        'trimtab_response_time_seconds{policy="llm",instance="a"}': 4.875,
        'trimtab_slo_target_seconds{policy="web",objective="latency"}': 0.5,
        'trimtab_slo_measured_seconds{policy="web",objective="latency"}': 1,
    }
    expected = {
        "TTFT ÷ target": [{"labels": '{policy="llm"}', "value": 0.25}],
        "ITL ÷ target": [],
        "latency ÷ target": [{"labels": '{policy="web"}', "value": 2}],
    }
    (table,) = (panel for panel in PANELS if panel["title"] == "Services")
    columns = table["transformations"][1]["options"]["renameByName"]
    queries = {columns[f"Value #{target['refId']}"]: target["expr"] for target in table["targets"]}
    series = [{"series": name, "values": f"{value}+0x2"} for name, value in values.items()]
    checks = [{"expr": queries[name], "eval_time": "1m", "exp_samples": samples} for name, samples in expected.items()]
    test = {"interval": "1m", "input_series": series, "promql_expr_test": checks}
    (tmp_path / "test.yaml").write_text(yaml.safe_dump({"tests": [test]}))
    done = promtool("test", "rules", "test.yaml")
    assert done.returncode == 0, done.stdout + done.stderr


def test_panel_ids_are_unique():
    ids = [panel["id"] for panel in DASHBOARD["panels"]]
    assert len(set(ids)) == len(ids)


def test_no_two_panels_overlap():
    cells = [
        (x, y)
        for at in (panel["gridPos"] for panel in DASHBOARD["panels"])
        for x in range(at["x"], at["x"] + at["w"])
        for y in range(at["y"], at["y"] + at["h"])
    ]
    assert len(set(cells)) == len(cells)
    assert max(x for x, _ in cells) < 24
