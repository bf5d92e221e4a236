"""Only the server's own preStop sleep, within the grace period, shows for how long a deleted pod serves on."""

import pytest

from trimtab_common.kubernetes.pods import parse_pod
from trimtab_controller.model.snapshot import Known, Unknown
from trimtab_controller.observe.kubernetes.reader import _drain_seconds

SLEEP = {"lifecycle": {"preStop": {"sleep": {"seconds": 300}}}}
SERVER = {"name": "server", "image": "vllm/vllm-openai"}
GPU = {"name": "model", "resources": {"limits": {"nvidia.com/gpu": "1"}}}
PORT = {"name": "web", "ports": [{"containerPort": 8000}]}
SIDECAR = {"name": "logs"}


def pod(*containers, grace=600, **metadata):
    spec = {"containers": list(containers), "terminationGracePeriodSeconds": grace}
    return parse_pod({"metadata": {"name": "m", **metadata}, "spec": spec})


def running(*command):
    return SERVER | {"lifecycle": {"preStop": {"exec": {"command": list(command)}}}}


@pytest.mark.parametrize(
    ("made", "seconds"),
    [
        pytest.param(pod(SERVER | SLEEP), 300, id="the native action"),
        pytest.param(pod(running("/bin/sh", "-c", "sleep 200")), 200, id="a shell's sleep"),
        pytest.param(pod(SERVER), 0, id="only a long grace period"),
        pytest.param(pod(running("sleep", "200"), grace=120), 120, id="a sleep beyond the grace period"),
        pytest.param(pod(running("sleep", "200"), grace=None), 30, id="the default grace period"),
        pytest.param(pod(running("sleep", "200"), grace=0), 0, id="no grace period"),
        pytest.param(pod(running("sh", "-c", "kill 1; sleep 200"), SIDECAR | SLEEP), 0, id="an unreadable hook"),
        pytest.param(pod(SIDECAR | SLEEP, SERVER), 0, id="a sidecar's hook"),
        pytest.param(pod(SIDECAR, SERVER | SLEEP), 300, id="a sidecar without a hook"),
        pytest.param(pod(SIDECAR, PORT | SLEEP), 300, id="the container with the port"),
        pytest.param(pod(PORT | SLEEP, GPU), 0, id="a proxy sleeps, but the model does not"),
        pytest.param(pod(PORT, SERVER | SLEEP), 0, id="the model sleeps, but its proxy does not"),
        pytest.param(pod(SIDECAR | SLEEP, {"name": "app"}), 0, id="either container may serve"),
        pytest.param(pod({"name": "app"} | SLEEP), 300, id="the only container"),
    ],
)
def test_a_pod_drains_for_its_servers_sleep(made, seconds):
    assert made.drain_seconds("vllm", "http://{ip}:8000") == seconds


def test_the_worst_pod_that_can_still_be_deleted_counts(policy):
    made = policy(signals={"preset": "vllm"})
    terminating = pod(SERVER, deletionTimestamp="2026-01-01T00:00:00Z")
    assert _drain_seconds(made, Known((pod(SERVER | SLEEP), pod(running("sleep", "5")), terminating))) == 5
    assert _drain_seconds(made, Known((terminating,))) is None
    assert _drain_seconds(made, Unknown("forbidden")) is None


def test_a_containers_variables_are_not_printed():
    assert "hunter2" not in repr(pod(SERVER | SLEEP | {"env": [{"name": "TOKEN", "value": "hunter2"}]}))
