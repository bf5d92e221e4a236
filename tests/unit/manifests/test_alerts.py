"""The alerts in manifests/components/monitoring pass promtool, and each fires on time and not earlier."""

import re
from pathlib import Path

import pytest
import yaml
from support.gateway_series import GATEWAY_SERIES

from trimtab_controller.model.reason import AS_WANTED, WAITING
from trimtab_controller.report.metrics import Metrics

ROOT = Path(__file__).parents[3]
COMPONENT = ROOT / "manifests/components/monitoring"
GROUPS = yaml.safe_load((COMPONENT / "prometheusrule.yaml").read_text())["spec"]
RULES = {rule["alert"]: rule for rule in GROUPS["groups"][0]["rules"]}
POD = 'namespace="ops",pod="t-0"'
POLICY = f'{POD},policy="models/m"'


def held(reason):
    return "trimtab_held{" + POLICY + f',actuator="hpa",reason="{reason}"}}'


def slo(objective, violated, *, stated=1, pod="t-0"):
    labels = f'{{namespace="ops",pod="{pod}",policy="models/m",objective="{objective}"}}'
    return {f"trimtab_slo_violated{labels}": violated, f"trimtab_slo_stated{labels}": f"{stated}x60"}


def gateway(metric, **labels):
    labels = {"namespace": "ops", "pod": "g-0", "policy": "models/m", **labels}
    return f"trimtab_gateway_{metric}{{" + ",".join(f'{name}="{value}"' for name, value in labels.items()) + "}"


def bypassed(pod):
    return f'envoy_http_ext_proc_failure_mode_allowed{{namespace="ops",container="envoy",pod="{pod}"}}'


# By alert: the series that make it fire, those that keep it silent, when it fires, and its labels beside severity.
CASES = {
    "TrimtabAbsent": ({}, {"trimtab_build_info{" + POD + "}": "1x60"}, "6m", {}),
    "TrimtabNoLeader": (
        {"trimtab_leader{" + POD + "}": "0x60"},
        {"trimtab_leader{" + POD + "}": "1x60"},
        "3m",
        {"namespace": "ops"},
    ),
    "TrimtabGpuPoolTooSmall": (
        {"trimtab_gpu_pool_missing_gpus{" + POD + ',pool="models/h100"}': "3x60"},
        {"trimtab_gpu_pool_missing_gpus{" + POD + ',pool="models/h100"}': "3x5 0x55"},
        "11m",
        {"namespace": "ops", "pool": "models/h100"},
    ),
    "TrimtabTwoLeaders": (
        {"trimtab_leader{" + POD + "}": "1x60", 'trimtab_leader{namespace="ops",pod="t-1"}': "1x60"},
        {"trimtab_leader{" + POD + "}": "1x60", 'trimtab_leader{namespace="ops",pod="t-1"}': "0x60"},
        "3m",
        {"namespace": "ops"},
    ),
    "TrimtabTickStale": (
        {"trimtab_last_tick_timestamp_seconds{" + POD + "}": "0x60", "trimtab_interval_seconds{" + POD + "}": "15x60"},
        {
            "trimtab_last_tick_timestamp_seconds{" + POD + "}": "0x4 300x60",
            "trimtab_interval_seconds{" + POD + "}": "300x60",
        },
        "5m",
        {"namespace": "ops", "pod": "t-0"},
    ),
    "TrimtabTicksMissed": (
        {"trimtab_ticks_missed_total{" + POD + "}": "0+1x60"},
        {"trimtab_ticks_missed_total{" + POD + "}": "0x30 1x30"},
        "20m",
        {"namespace": "ops", "pod": "t-0"},
    ),
    "TrimtabPolicyRejected": (
        {"trimtab_policy_load_success{" + POD + "}": "0x60"},
        {"trimtab_policy_load_success{" + POD + "}": "1x60"},
        "6m",
        {"namespace": "ops", "pod": "t-0"},
    ),
    "TrimtabDependencyDown": (
        {"trimtab_dependency_up{" + POD + ',system="Redis"}': "0x60"},
        {"trimtab_dependency_up{" + POD + ',system="Redis"}': "0x3 1x60"},
        "6m",
        {"namespace": "ops", "pod": "t-0", "system": "Redis"},
    ),
    "TrimtabActionsFailing": (
        {"trimtab_actions_total{" + POD + ',actuator="hpa",result="failed"}': "0+1x60"},
        {"trimtab_actions_total{" + POD + ',actuator="hpa",result="refused"}': "0+1x60"},
        "20m",
        {"namespace": "ops", "pod": "t-0", "actuator": "hpa", "result": "failed"},
    ),
    "TrimtabHeld": (
        {held("Refused"): "1x60"},
        {
            held("Paused"): "1x60",
            held("LeftAlone"): "1x60",
            held("AtZero"): "1x60",
            held("Cooldown"): "1x60",
            held("MissingData"): "1x20 0 1x20",
        },
        "31m",
        {"namespace": "ops", "pod": "t-0", "policy": "models/m", "actuator": "hpa", "reason": "Refused"},
    ),
    "TrimtabSurplusReplicas": (
        {"trimtab_surplus_replicas{" + POLICY + ',metric="memory",edit="remove it"}': "6x60"},
        {"trimtab_surplus_replicas{" + POLICY + ',metric="memory",edit="remove it"}': "6x10 stale"},
        "31m",
        {"namespace": "ops", "policy": "models/m", "metric": "memory", "edit": "remove it"},
    ),
    "TrimtabRankingExpired": (
        {"trimtab_ranking_expires_timestamp_seconds{" + POLICY + "}": "60x60"},
        {"trimtab_ranking_expires_timestamp_seconds{" + POLICY + "}": "60+60x60"},
        "5m",
        {"namespace": "ops", "policy": "models/m"},
    ),
    "TrimtabForeignWrite": (
        {"trimtab_actions_total{" + POD + ',actuator="publish",result="replaced"}': "0x5 1x60"},
        {"trimtab_actions_total{" + POD + ',actuator="publish",result="replaced"}': "1x60"},
        "10m",
        {"namespace": "ops", "pod": "t-0", "actuator": "publish", "result": "replaced"},
    ),
    "TrimtabSloViolated": (
        # The leader changes after five minutes.
        slo("latency", "1x5 stale") | slo("latency", "_ _ _ _ _ 1x60", pod="t-1") | slo("errors", "0x60"),
        slo("latency", "1x60", stated=0)
        | slo("errors", "0x60")
        | slo("ttft", "1x5 stale _ 1x60")  # unknown for a while
        | slo("itl", "0x1 1x60"),  # for only nine minutes
        "11m",
        {"namespace": "ops", "policy": "models/m", "objective": "latency"},
    ),
    "TrimtabOverloaded": (
        {"trimtab_panic{" + POLICY + "}": "1x60"},
        {"trimtab_panic{" + POLICY + "}": "0x60", "trimtab_overloaded{" + POLICY + "}": "0x60"},
        "11m",
        {"namespace": "ops", "pod": "t-0", "policy": "models/m"},
    ),
    "TrimtabJournalLosesRecords": (
        {"trimtab_journal_records_total{" + POD + ',result="lost"}': "0+1x60"},
        {"trimtab_journal_records_total{" + POD + ',result="lost"}': "0x60"},
        "10m",
        {"namespace": "ops", "pod": "t-0", "result": "lost"},
    ),
    "TrimtabGatewayRefusing": (
        {
            gateway("refused_total", reason="timeout"): "0+4x60",
            gateway("refused_total", pod="g-1", reason="queue_full"): "0+4x60",
            gateway("picks_total", method="load"): "0+92x60",
            gateway("picks_total", policy="models/busy", method="load"): "0+9000x60",
        },
        {
            gateway("refused_total", reason="timeout"): "0+4x60",
            gateway("picks_total", method="load"): "0+96x60",
            gateway("refused_total", policy="models/burst", reason="cold_start"): "0x8 500x50",
            gateway("refused_total", policy="models/idle", reason="timeout"): "0x60",
        },
        "12m",
        {"namespace": "ops", "policy": "models/m"},
    ),
    "TrimtabGatewayLongWaits": (
        {gateway("late_total"): "0+10x60", gateway("wait_seconds_count"): "0+100x60"},
        {
            gateway("late_total"): "0+4x60",
            gateway("wait_seconds_count"): "0+100x60",
            gateway("late_total", policy="models/woken"): "0x8 50x50",
            gateway("wait_seconds_count", policy="models/woken"): "0x8 50x50",
        },
        "12m",
        {"namespace": "ops", "policy": "models/m"},
    ),
    "TrimtabServiceHangs": (
        {gateway("hung"): "1x60", gateway("hung", pod="g-1"): "0x60"},
        {gateway("hung"): "0x1 1x60", gateway("hung", policy="models/other"): "0x60"},
        "3m",
        {"namespace": "ops", "policy": "models/m"},
    ),
    "TrimtabAdmissionNotShared": (
        {
            gateway("admission_shared"): "0x60",
            gateway("admission_shared", policy="models/other"): "0x60",
            gateway("admission_shared", pod="g-1"): "1x60",
        },
        {gateway("admission_shared"): "0x3 1x60"},
        "6m",
        {"namespace": "ops", "pod": "g-0"},
    ),
    "TrimtabJobQueuePaused": (
        {gateway("job_queue_paused", cause="outage", pod=pod): "1x60" for pod in ("g-0", "g-1")},
        {gateway("job_queue_paused", cause="outage"): "1x5 0x55"},
        "11m",
        {"namespace": "ops", "policy": "models/m", "cause": "outage"},
    ),
    "TrimtabJobStorageFull": (
        {gateway("job_storage_full"): "1 0 1 1 0 1 0 1 0 1 0"},
        {gateway("job_storage_full"): "1 0x60"},
        "6m",
        {"namespace": "ops"},
    ),
    "TrimtabJobStorageDown": (
        {gateway("job_storage_up"): "0x60"},
        {gateway("job_storage_up"): "0x3 1x60"},
        "6m",
        {"namespace": "ops", "pod": "g-0"},
    ),
    "TrimtabGatewayBypassed": (
        {bypassed("trimtab-gateway-0"): "0x8 1x50"},
        {bypassed("trimtab-gateway-0"): "0 7x60", bypassed("another-envoy"): "0+1x60"},
        "10m",
        {"namespace": "ops", "pod": "trimtab-gateway-0"},
    ),
}


def series(given):
    # promtool repeats a plain value with `_`-less "a+0xN"; `1x60` stands for that here.
    return [
        {"series": name, "values": re.sub(r"(?<![+\d.])(\d+(?:\.\d+)?)x", r"\1+0x", values)}
        for name, values in given.items()
    ]


def test_promtool_accepts_the_alert_rules(promtool, tmp_path):
    (tmp_path / "rules.yaml").write_text(yaml.safe_dump(GROUPS))
    done = promtool("check", "rules", "rules.yaml")
    assert done.returncode == 0, done.stderr
    assert f"{len(RULES)} rules found" in done.stdout


@pytest.mark.slow
def test_every_alert_fires_when_it_should_and_is_silent_when_not(promtool, tmp_path):
    assert set(CASES) == set(RULES)
    tests = []
    for name, (bad, good, at, labels) in CASES.items():
        told = {"exp_labels": {**labels, **RULES[name]["labels"]}}
        for given, expected in ((bad, [told]), (good, [])):
            check = {"eval_time": at, "alertname": name, "exp_alerts": expected}
            tests.append({"interval": "1m", "input_series": series(given), "alert_rule_test": [check]})
    # The words of an alert are for people: labels and timing are what this test is about.
    rules = {
        "groups": [
            {**group, "rules": [{k: v for k, v in rule.items() if k != "annotations"} for rule in group["rules"]]}
            for group in GROUPS["groups"]
        ]
    }
    (tmp_path / "rules.yaml").write_text(yaml.safe_dump(rules))
    (tmp_path / "test.yaml").write_text(
        yaml.safe_dump({"rule_files": ["rules.yaml"], "evaluation_interval": "1m", "tests": tests})
    )
    done = promtool("test", "rules", "test.yaml")
    assert done.returncode == 0, done.stdout + done.stderr


def test_every_metric_in_an_alert_is_exported():
    exported = {f"{m.name}_total" if m.type == "counter" else m.name for m in Metrics().registry.collect()} | {
        "trimtab_build_info",
        *GATEWAY_SERIES,
    }
    for rule in RULES.values():
        assert set(re.findall(r"trimtab_\w+", rule["expr"])) <= exported


def test_every_alert_links_to_its_runbook_section():
    page = (ROOT / "docs/alerts.md").read_text()
    assert re.findall("^## (.+)", page, re.MULTILINE) == list(RULES)
    for name, rule in RULES.items():
        assert rule["annotations"]["runbook_url"] == f"docs/alerts.md#{name.lower()}"


def test_intended_and_transient_holds_do_not_alert():
    left_out = re.search(r'reason!~"([^"]*)"', RULES["TrimtabHeld"]["expr"])[1]
    assert set(left_out.split("|")) == {code.name for code in AS_WANTED | WAITING} | {"SurplusReplicas"}
