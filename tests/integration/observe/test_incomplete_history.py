"""Replay reports no wrong figure for services whose Prometheus history is incomplete in various ways."""

import json
import time

import pytest
from support.eventually import PATIENCE_SECONDS

from trimtab_common.settings import Settings
from trimtab_controller.commands.replay.from_prometheus import run_backtests
from trimtab_controller.commands.replay.options import ReplayOptions

pytestmark = pytest.mark.integration

EVERY, HOURS = 30, 4
LAST = HOURS * 3600
SERVES, LOAD = 4.0, 6.0
TTFT = "vllm:time_to_first_token_seconds"
OLD, NEW = "vllm:time_per_output_token_seconds", "vllm:inter_token_latency_seconds"


def steady(_):
    return ("a", "b")


def replaced(second):
    """All pods are replaced by others, twice."""
    return [("a", "b"), ("c", "d"), ("e", "f")][second * 3 // LAST]


def fewer(second):
    """A third pod is gone since the middle."""
    return ("a", "b", "c") if second < LAST // 2 else ("a", "b")


def brief(second):
    """Two more pods come for 210 seconds of each 450."""
    return ("a", "b", f"c{second // 450}", f"d{second // 450}") if second % 450 < 210 else ("a", "b")


KINDS = {
    "steady": {},
    "replaced": {"pods": replaced},
    "fewer": {"pods": fewer},
    "brief": {"pods": brief},
    "resets": {"resets": 900},
    "gaps": {"seen": lambda second: second % 7200 < 5400},
    "renamed": {"itl": lambda second: OLD if second < LAST // 2 else NEW},
    "silent": {"itl": lambda _: None, "ttft": False},
    "starting": {"asked": lambda second: 3 if 3600 <= second < 7200 else 2},
    "refusing": {"refused": lambda second: 0.2 * (3600 <= second < 7200)},
    "ended": {"seen": lambda second: second < LAST // 2},
    "twice": {},
    "pair": {},
}
AGAIN = {"twice": ('job="other"', range(7200, 9000), True), "pair": ('prometheus_replica="b"', range(LAST), False)}
"""Who else scrapes a service, when, and whether `up` tells of it."""


def samples(
    service, *, pods=steady, resets=0, seen=lambda _: True, itl=None, ttft=True, asked=None, refused=lambda _: 0.0
):
    """(name, series, value, second) of one service, which keeps its SLO unless a share of the requests is `refused`."""
    ended, failed = {}, {}
    for second in range(0, LAST, EVERY):
        labels = f'namespace="models",service="{service}"'
        if asked and seen(second):
            yield (
                "kube_deployment_status_replicas",
                f'{{namespace="models",deployment="{service}"}}',
                asked(second),
                second,
            )
        for pod in pods(second):
            if resets and second % resets == 0:
                ended[pod] = 0.0
            ended[pod] = ended.get(pod, 0.0) + LOAD / len(pods(second)) * EVERY
            more = refused(second) * LOAD / len(pods(second)) * EVERY
            ended[pod], failed[pod] = ended[pod] - more, failed.get(pod, 0.0) + more
            if not seen(second):
                continue
            own = f'{labels},pod="{service}-{pod}"'
            yield "up", f"{{{own}}}", 1, second
            yield "vllm:num_requests_running", f"{{{own}}}", 3, second
            yield "vllm:num_requests_waiting", f"{{{own}}}", 0, second
            yield "vllm:e2e_request_latency_seconds_count", f"{{{own}}}", ended[pod], second
            yield "vllm:e2e_request_latency_seconds_sum", f"{{{own}}}", 5.0 * ended[pod], second
            for status, count in (("2xx", ended), ("5xx", failed)):
                yield (
                    "http_requests_total",
                    f'{{{own},handler="/v1/completions",method="POST",status="{status}"}}',
                    count[pod],
                    second,
                )
            name = itl and itl(second)
            for histogram, last in ((TTFT, "1.0"), (name, "0.2")):
                if histogram and (ttft or histogram != TTFT):
                    for bound in ("0.05", last, "+Inf"):
                        count = 0.0 if bound == "0.05" else ended[pod]
                        yield f"{histogram}_bucket", f'{{{own},le="{bound}"}}', count, second


def text(began):
    lines = {}
    for service, kind in KINDS.items():
        for name, series, value, second in samples(service, **kind):
            lines.setdefault(name, {}).setdefault(series, []).append(f"{name}{series} {value} {began + second}")
            label, seconds, with_up = AGAIN.get(service, ("", (), False))
            if second in seconds and (with_up or name != "up"):
                other = series.replace("{", f"{{{label},")
                lines[name].setdefault(other, []).append(f"{name}{other} {value} {began + second}")
    for name, series in lines.items():
        yield f"# TYPE {name} unknown"
        for one in series.values():
            yield from one
    yield "# EOF\n"


def policy(service):
    slo = "{ttft: 2s, itl: 500ms}" if service == "renamed" else "{ttft: 2s}"
    return f"""\
apiVersion: trimtab/v1
kind: LoadPolicy
metadata: {{name: {service}, namespace: models}}
spec:
  instances: {{selector: {{namespace: models, service: {service}}}}}
  signals: {{preset: vllm}}
  slo: {slo}
  scaling: {{scaleTargetRef: {{name: {service}}}, minReplicas: 1, maxReplicas: 6}}
"""


@pytest.fixture(scope="module")
def told(backfilled_prometheus, tmp_path_factory):
    """By service, what replay says; and what it says on stderr."""
    began = (int(time.time()) - LAST) // 60 * 60 - 60
    url, folder = backfilled_prometheus("\n".join(text(began))), tmp_path_factory.mktemp("policies")
    for service in KINDS:
        (folder / f"{service}.yaml").write_text(policy(service))
    said = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            "trimtab_controller.commands.replay.from_prometheus.print_safe", lambda words, *_: said.append(words)
        )
        run_backtests(
            Settings(prometheus_url=url, prometheus_timeout_seconds=PATIENCE_SECONDS, kubernetes="off"),
            (),
            ReplayOptions(policy_folder=str(folder), since="1d ago", as_json=True),
        )
    found = json.loads(said.pop())["services"]
    return {service["policy"].partition("/")[2]: service for service in found}, said


@pytest.mark.parametrize(
    ("kind", "hours", "unknown"),
    [
        pytest.param("steady", 2.0 * HOURS, 0, id="without kube-state-metrics"),
        pytest.param("replaced", 2.0 * HOURS, 0, id="pods that are gone"),
        pytest.param("fewer", 2.5 * HOURS, 0, id="one that is gone"),
        pytest.param("brief", (2.0 + 2.0 * 210 / 450) * HOURS, 0, id="pods that come and go all the time"),
        pytest.param("resets", 2.0 * HOURS, 0, id="counters that begin anew"),
        pytest.param("renamed", 2.0 * HOURS, 0, id="a metric with another name since yesterday"),
        pytest.param("twice", 2.0 * HOURS, 0, id="a second job scraped it for half an hour"),
        pytest.param("pair", 2.0 * HOURS, 0, id="two Prometheus servers write into one store"),
        pytest.param("starting", 2.0 * HOURS + 1.0, 0, id="a replica that never served"),
        pytest.param("gaps", 2.0 * (HOURS - 2 / 2 + 1 / 6), 30, id="gaps: ten minutes go on"),
        pytest.param("ended", 2.0 * HOURS / 2, 0, id="it ended hours ago"),
    ],
)  # fmt: skip
def test_actual_replica_usage_is_reported_correctly(told, kind, hours, unknown):
    ran = told[0][kind]["runs"]["ran"]
    assert ran["replica_hours"] == pytest.approx(hours, rel=0.02)
    assert ran["minutes_over_slo"] == 0
    assert ran["minutes_unknown"] == pytest.approx(unknown, abs=3)


@pytest.mark.parametrize("kind", [kind for kind in KINDS if kind != "silent"])
def test_short_history_is_reported(told, kind):
    assert any("the history is short" in note for note in told[0][kind]["notes"])


def test_an_hour_of_refused_requests_is_over_the_slo(told):
    assert told[0]["refusing"]["runs"]["ran"]["minutes_over_slo"] == pytest.approx(60, abs=2)


def test_gaps_in_history_are_reported(told):
    assert any("many minutes have no data" in note for note in told[0]["gaps"]["notes"])
    assert told[0]["gaps"]["covered"] < 0.9


def test_without_response_times_there_is_no_verdict(told):
    assert "silent" not in told[0]
    assert any("models/silent: no latency data in this period" in line for line in told[1])


def test_load_equals_the_arrival_rate(told):
    for kind, service in told[0].items():
        known = [load for load in service["series"]["per_second"][5:-5] if load is not None]
        assert sum(known) / len(known) == pytest.approx(LOAD, rel=0.03), kind
