"""The KEDA trigger that docs/hpa.md prints: its query, run on a real Prometheus that holds the controller's metrics."""

import json
import re
import urllib.parse
import urllib.request
from pathlib import Path

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families
from support import teams
from support.eventually import PATIENCE_SECONDS
from support.house import house_in
from support.remote_write import sample, staleness_marker, write
from support.virtual_controller import drop_query_timeouts

from lab.clock import VirtualClock
from lab.prometheus import PrometheusServer

PAGE = (Path(__file__).parents[3] / "docs" / "hpa.md").read_text()
BLOCKS = re.findall(r"```yaml\n(.*?)```", PAGE, re.DOTALL)
TRIGGER = next(found["triggers"][0] for text in BLOCKS if "triggers" in (found := yaml.safe_load(text)))

SERIES = {"latency": 0.1, "rate": 10, "utilisation": 0.6, "inFlight": 3}
POLICY = {
    "apiVersion": "trimtab/v1",
    "kind": "LoadPolicy",
    "metadata": {"name": "llm", "namespace": "models"},
    "spec": {
        "interval": "1s",
        "mode": "observe",
        "instances": {"selector": {"service": "llm"}, "endpoint": "http://{pod}:8000"},
        "signals": {name: {"query": f"max by ($by) (model_{name}{{$selector}})"} for name in SERIES}
        | {"freshFor": "2s"},
        "scaling": {"scaleTargetRef": {"name": "llm"}, "minReplicas": 2, "maxReplicas": 16, "demand": {}},
    },
}


def model_series(at):
    values = {"up": 1, **{f"model_{name}": value for name, value in SERIES.items()}}
    return [
        ({"__name__": name, "service": "llm", "pod": f"llm-{n}"}, [sample(value, at)], [])
        for n in range(3)
        for name, value in values.items()
    ]


@pytest.fixture
def clock():
    """In the past, because Prometheus refuses samples from the future."""
    return VirtualClock(1_750_000_000.0)


def test_the_trigger_has_a_value_while_there_is_data_and_none_without(tmp_path, clock, monkeypatch, capsys):
    exported = []

    def scrape_controller():
        """Store what /metrics serves, with a staleness marker for each series that it no longer has."""
        families = text_string_to_metric_families(controller.get("/metrics")[1])
        found = [({"__name__": one.name, **one.labels}, one.value) for family in families for one in family.samples]
        current = [labels for labels, _ in found]
        stored = [(labels, [sample(value, clock.time())], []) for labels, value in found]
        stored += [(labels, [staleness_marker(clock.time())], []) for labels in exported if labels not in current]
        write(prometheus.url, stored)
        exported[:] = current

    def trigger_values():
        query = urllib.parse.urlencode({"query": TRIGGER["metadata"]["query"], "time": clock.time()})
        with urllib.request.urlopen(f"{prometheus.url}/api/v1/query?{query}", timeout=PATIENCE_SECONDS) as answer:
            return [float(row["value"][1]) for row in json.load(answer)["data"]["result"]]

    with (
        PrometheusServer.start(tmp_path / "prometheus", flags=["--web.enable-remote-write-receiver"]) as prometheus,
        house_in(tmp_path, clock, monkeypatch, capsys) as house,
    ):
        drop_query_timeouts(monkeypatch)
        house.settings["prometheus_url"] = prometheus.url
        teams.write(house.policies, llm=POLICY)
        write(prometheus.url, model_series(clock.time()))
        controller = house.start_controller()
        scrape_controller()
        assert trigger_values() == [3]
        assert TRIGGER["metadata"]["threshold"] == "1"
        house.run_ticks(3)  # without new samples, which are fresh for 2 s
        scrape_controller()
        assert trigger_values() == []
        assert TRIGGER["metadata"]["ignoreNullValues"] == "false", "else KEDA takes no data for 0"
        assert controller.metric("trimtab_leader") == 1
