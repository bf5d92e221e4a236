"""The Grafana dashboard queries only metrics that the controller and the gateway export."""

import json
import re
from pathlib import Path

import pytest
import yaml

from trimtab_controller.report.metrics import Metrics

DASHBOARD = json.loads((Path(__file__).parents[3] / "manifests/components/dashboard/trimtab.json").read_text())
PANELS = [panel for panel in DASHBOARD["panels"] if panel["type"] != "row"]
QUERIES = [(target["expr"], target.get("legendFormat", "")) for panel in PANELS for target in panel["targets"]]
TARGETS = {"namespace", "pod"}
"""Labels that Prometheus puts on each series of a pod."""
SUFFIXES = {"counter": ("_total",), "histogram": ("_bucket", "_sum", "_count"), "gauge": ("",)}
GATEWAY_LABELS = {
    "trimtab_gateway_picks_total": {"method"},
    "trimtab_gateway_prompt_bytes_total": set(),
    "trimtab_gateway_expected_cached_bytes_total": set(),
    "trimtab_gateway_failures_total": {"class"},
    "trimtab_gateway_pick_seconds_bucket": {"le"},
    "trimtab_gateway_index_blocks": set(),
}
"""The picker's series, with their labels besides `policy`."""


def exported():
    """Labels by name of the series."""
    gateway = {name: TARGETS | {"policy"} | labels for name, labels in GATEWAY_LABELS.items()}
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


def test_no_two_panels_overlap():
    cells = [
        (x, y)
        for at in (panel["gridPos"] for panel in DASHBOARD["panels"])
        for x in range(at["x"], at["x"] + at["w"])
        for y in range(at["y"], at["y"] + at["h"])
    ]
    assert len(set(cells)) == len(cells)
    assert max(x for x, _ in cells) < 24
