"""`plan` warns about probes that take a busy pod for dead, and about no others."""

from datetime import UTC, datetime

import pytest
import yaml
from support.pages import ROOT

from lab.manual import BLOCK
from trimtab_common.deadline import Deadline
from trimtab_common.errors import DependencyError
from trimtab_common.signals import Signal
from trimtab_controller.model.snapshot import Instance, ServiceSnapshot
from trimtab_controller.observe.diagnosis.probe_timeouts import MANUAL, describe_fault, read_probe_warnings
from trimtab_controller.observe.kubernetes.pod_selectors import PodScope, PodSelector
from trimtab_controller.observe.kubernetes.roster import Roster

NOW = 1_800_000_000.0
HTTP = {"httpGet": {"path": "/health", "port": "http"}}
DEFAULTS = {"readinessProbe": HTTP, "livenessProbe": HTTP}


def ago(seconds):
    return datetime.fromtimestamp(NOW - seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def pod(probes=DEFAULTS, *, ready=True, ready_changed=20, started=60, ended=None):
    status = {"name": "model", "ready": ready, "state": {"running": {"startedAt": ago(started)}}}
    if ended is not None:
        status["lastState"] = {"terminated": {"exitCode": 0, "finishedAt": ago(started), **ended}}
    return {
        "metadata": {"name": "pod-0"},
        "spec": {"containers": [{"name": "model", "ports": [{"name": "http", "containerPort": 8000}], **probes}]},
        "status": {
            "containerStatuses": [status],
            "conditions": [{"type": "ContainersReady", "lastTransitionTime": ago(ready_changed)}],
        },
    }


def scrapes(seconds, success=1.0, baseline=0.01):
    return {Signal.SCRAPE_WAIT: seconds, Signal.SCRAPE_SUCCESS: success, Signal.SCRAPE_BASELINE: baseline}


def service(*signals):
    instances = [
        Instance(f"pod-{index}", f"http://10.0.0.{index}:8000", {}, pod=f"pod-{index}", optional_signals=values)
        for index, values in enumerate(signals)
    ]
    return ServiceSnapshot(policy="default/model", at=NOW, instances=tuple(instances))


FAST = scrapes(0.02)
TIMING_OUT = scrapes(10.0, success=0.0)
OVERLOADED = service(TIMING_OUT, TIMING_OUT)
RESTARTED = pod(ended={})


def fault(raw_pod, snapshot=OVERLOADED):
    return describe_fault(snapshot, {"pod-0": raw_pod})


def test_a_restarted_busy_pod_gets_settings_for_both_probes():
    assert fault(RESTARTED) == (
        "pod pod-0 was restarted, probably because its livenessProbe waits behind requests, as Prometheus' scrapes do, "
        "and times out after 1 s; set timeoutSeconds: 30 and failureThreshold: 10 in its livenessProbe and "
        "readinessProbe"
    )


def test_a_probe_that_istio_forwards_to_the_server_is_reported():
    meshed = pod({"livenessProbe": {"httpGet": {"path": "/app-health/model/livez", "port": 15020}}}, ended={})
    variable = {"name": "ISTIO_KUBE_APP_PROBERS", "value": '{"/app-health/model/livez": {"httpGet": {"port": 8000}}}'}
    meshed["spec"]["initContainers"] = [{"name": "istio-proxy", "env": [variable]}]
    assert "was restarted" in fault(meshed)


def test_an_unready_busy_pod_gets_settings_for_the_probes_that_it_has():
    text = fault(pod({"readinessProbe": {"httpGet": {"port": 8000}}}, ready=False))
    assert "turned unready" in text
    assert text.endswith("in its readinessProbe")


@pytest.mark.parametrize(
    ("snapshot", "warns"),
    [
        pytest.param(service(scrapes(4.0), FAST), True, id="one scrape was answered late"),
        pytest.param(service(FAST, FAST), False, id="spare capacity"),
        pytest.param(service({}, {}), False, id="the scrapes are not read"),
        pytest.param(service(TIMING_OUT, FAST), False, id="one pod hangs"),
        pytest.param(service(*[scrapes(3.2, baseline=3.0)] * 2), False, id="a slow metrics page"),
        pytest.param(service(*[scrapes(0.001, success=0.0)] * 2), False, id="connections are refused"),
    ],
)
def test_a_restart_is_blamed_on_the_probe_only_while_scrapes_wait(snapshot, warns):
    assert bool(fault(RESTARTED, snapshot)) is warns


@pytest.mark.parametrize(
    "raw_pod",
    [
        pytest.param(pod(), id="the probes have done no harm"),
        pytest.param(pod(ready=False, ready_changed=70), id="it is still starting"),
        pytest.param(pod(ended={"exitCode": 137, "reason": "OOMKilled"}), id="it ran out of memory"),
        pytest.param(pod(ended={"exitCode": 1}), id="it crashed"),
        pytest.param(pod(ended={}, started=3600), id="it restarted long ago"),
        pytest.param(pod({"readinessProbe": HTTP}, ended={}), id="it has no liveness probe"),
        pytest.param(pod({"livenessProbe": {"tcpSocket": {"port": 8000}}}, ended={}), id="a TCP probe"),
        pytest.param(pod({"livenessProbe": {"httpGet": {"port": 800}}}, ended={}), id="a probe on another port"),
        pytest.param({"spec": pod()["spec"]}, id="it has no status yet"),
    ],
)
def test_a_busy_pod_gets_no_warning_unless_its_probe_can_have_harmed_it(raw_pod):
    assert not fault(raw_pod)


def test_a_probe_that_outlasts_the_wait_is_not_blamed():
    patient = pod({"livenessProbe": {**HTTP, "timeoutSeconds": 4}}, ended={})
    assert not fault(patient, service(scrapes(2.0), scrapes(2.0)))
    assert fault(patient, OVERLOADED)


def test_the_probes_in_the_manual_get_no_warning():
    page = (ROOT / "docs" / "troubleshooting.md").read_text()
    (probes,) = [yaml.safe_load(text) for _, text in BLOCK.findall(page) if "livenessProbe" in text]
    assert not fault(pod(probes, ready=False, ended={}))


class Kube:
    def __init__(self, error=None):
        self.calls = 0
        self._error = error

    def get(self, *_, **__):
        self.calls += 1
        if self._error:
            raise self._error
        return {"kind": "PodList", "items": [RESTARTED]}


def read(kube, made, snapshot):
    rosters = {made.key: Roster(scope=PodScope(scaled=PodSelector("app=svc")))}
    return read_probe_warnings(kube, [made], rosters, {made.key: snapshot}, Deadline.after(5.0))


def test_the_warning_names_the_policy_and_the_manual(policy):
    made = policy()
    assert read(Kube(), made, OVERLOADED) == [f"{made.key}: warning: {fault(RESTARTED)} ({MANUAL})"]


def test_the_pods_of_a_fleet_with_spare_capacity_are_not_even_listed(policy):
    kube = Kube()
    assert read(kube, policy(), service(FAST, FAST)) == []
    assert kube.calls == 0


def test_pods_that_cannot_be_listed_are_reported(policy):
    (warning,) = read(Kube(DependencyError("Kubernetes", "forbidden")), policy(), OVERLOADED)
    assert "were not checked" in warning
