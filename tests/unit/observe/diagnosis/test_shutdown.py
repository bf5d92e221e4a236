"""`plan` warns about pods whose shutdown will cut streams, and about no others."""

from types import SimpleNamespace

import pytest
import yaml
from support.pages import ROOT

from lab.manual import BLOCK
from trimtab_common.signals import Signal
from trimtab_controller.model.sample import Fresh
from trimtab_controller.model.snapshot import Instance, Known, ServiceSnapshot
from trimtab_controller.model.traffic import Traffic
from trimtab_controller.observe.diagnosis import shutdown
from trimtab_controller.observe.diagnosis.shutdown import describe_faults, longest_request_seconds, parse_shutdown

SLEEP = {"sleep": {"seconds": 5}}
DRAINS = ["--shutdown-timeout=60"]


def spec(pre_stop=SLEEP, args=DRAINS, grace=65, sidecars=()):
    server = {"name": "server", "image": "vllm/vllm-openai", "args": args, "lifecycle": {"preStop": pre_stop}}
    return {"containers": [*sidecars, server], "terminationGracePeriodSeconds": grace}


def remedies(made, pod_spec):
    return [fault.rpartition("; ")[2] for fault in describe_faults(made, parse_shutdown(pod_spec, made))]


ADD_SLEEP = "set lifecycle.preStop.sleep.seconds to at least 5"
ADD_TIMEOUT = "add --shutdown-timeout=60"
RAISE_GRACE = "set terminationGracePeriodSeconds to at least 65"


@pytest.mark.parametrize(
    ("pod_spec", "expected"),
    [
        pytest.param(spec(), [], id="all is set"),
        pytest.param(spec(None, [], 30), [ADD_SLEEP, ADD_TIMEOUT, RAISE_GRACE], id="the defaults"),
        pytest.param(spec({"sleep": {"seconds": 1}}), [ADD_SLEEP], id="a short sleep"),
        pytest.param(spec({"exec": {"command": ["/bin/sh", "-c", "sleep 2"]}}), [ADD_SLEEP], id="a shell's sleep"),
        pytest.param(spec({"exec": {"command": ["/bin/sleep", "5"]}}), [], id="the program sleep"),
        pytest.param(spec({"httpGet": {"path": "/drain"}}, []), [], id="a hook that may drain"),
        pytest.param(spec({"sleep": {"seconds": 60}}, []), [], id="streams end during the sleep"),
        pytest.param(spec(args=["--shutdown-timeout", "0"]), [ADD_TIMEOUT], id="a timeout of 0"),
        pytest.param(spec(args=["vllm serve m --shutdown_timeout 60"]), [], id="in a shell command"),
        pytest.param(spec(args=["--shutdown-timeout=$(SECONDS)"]), [], id="from a variable"),
        pytest.param(spec(args=["--config", "vllm.yaml"]), [], id="perhaps in a file"),
        pytest.param(spec(grace=64), [RAISE_GRACE], id="killed too early"),
        pytest.param(spec(sidecars=[{"name": "istio-proxy"}]), [], id="a sidecar comes first"),
    ],
)
def test_each_setting_that_cuts_streams_gets_its_remedy(policy, pod_spec, expected):
    assert remedies(policy(signals={"preset": "vllm"}), pod_spec) == expected


def test_other_servers_are_not_told_to_use_a_flag_of_vllm(policy):
    assert remedies(policy(signals={"preset": "sglang"}), spec(None, [])) == [ADD_SLEEP]


def test_a_fault_of_several_workloads_is_one_warning(policy, monkeypatch):
    pod_specs = {"a": spec(None), "b": spec(None), "c": spec(grace=64)}
    monkeypatch.setattr(shutdown, "read_raw_pods", lambda *_: {name: {"spec": one} for name, one in pod_specs.items()})
    made = policy(signals={"preset": "vllm"})
    pods = [SimpleNamespace(workload=name, name=name, created_at=0.0) for name in pod_specs]
    monkeypatch.setattr(shutdown, "longest_request_seconds", lambda *_: 0)
    rosters = {made.key: SimpleNamespace(pods=pods)}
    hook, grace = shutdown.read_shutdown_warnings(None, [made], rosters, {made.key: None}, None)
    assert hook.startswith(f"{made.key}: warning: each of a, b has no preStop hook")
    assert grace.startswith(f"{made.key}: warning: c is killed")


def test_the_example_in_the_manual_gets_no_warning(policy):
    blocks = BLOCK.findall((ROOT / "docs" / "operate.md").read_text())
    (deployment,) = [yaml.safe_load(text) for _, text in blocks if "kind: Deployment" in text]
    assert remedies(policy(signals={"preset": "vllm"}), deployment["spec"]["template"]["spec"]) == []


@pytest.mark.parametrize(
    ("preset", "at_gateways", "at_servers", "slo", "grace"),
    [
        pytest.param("fastapi", 299.5, 1, {}, 305, id="the gateways' longest request"),
        pytest.param("fastapi", 0, 100, {}, 105, id="the servers' latency"),
        pytest.param("fastapi", 0, 0, {"latency": "2m"}, 125, id="the SLO without traffic"),
        pytest.param("fastapi", 65, 0, {"latency": "2m"}, None, id="long enough"),
        pytest.param("vllm", 300, 0, {}, 300, id="an LLM"),
    ],
)
def test_the_grace_period_must_cover_the_longest_request(policy, preset, at_gateways, at_servers, slo, grace):
    made = policy(signals={"preset": preset}, slo=slo)
    server = Instance("a", None, {Signal.LATENCY: Fresh(at_servers, 1.0)})
    service = ServiceSnapshot(made.key, 0.0, (server,), traffic=Known(Traffic(longest_seconds=at_gateways)))
    faults = describe_faults(made, parse_shutdown(spec(), made), longest_request_seconds(made, service))
    assert [int(fault.split()[-1]) for fault in faults] == ([grace] if grace else [])
