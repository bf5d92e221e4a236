"""A pod's endpoint follows from the pod, the policy and the Service's selector, without any metric."""

import pytest

from trimtab_controller.observe.endpoints import pod_endpoint, service_name

SELECTOR = {"app": "chat"}
BY_IP = "http://{pod_ip}:8000"


def pod(*, ready="True", ip="10.0.0.1", phase="Running", **metadata):
    status = {"phase": phase, "podIP": ip, "conditions": [{"type": "Ready", "status": ready}]}
    return {"metadata": {"name": "chat-0", "labels": {"app": "chat", "v": "2"}, **metadata}, "status": status}


@pytest.mark.parametrize(
    ("raw", "template", "expected"),
    [
        pytest.param(pod(), BY_IP, "http://10.0.0.1:8000", id="ready"),
        pytest.param(pod(ip="fd00::2"), BY_IP, "http://[fd00::2]:8000", id="IPv6"),
        pytest.param(pod(), "http://{pod}.{service}:80", "http://chat-0.svc:80", id="DNS name"),
        pytest.param(pod(), "http://{instance}", None, id="needs a label of Prometheus"),
        pytest.param(pod(ready="False"), BY_IP, None, id="not ready"),
        pytest.param(pod(deletionTimestamp="2026-12-01T00:00:00Z"), BY_IP, None, id="terminating"),
        pytest.param(pod(phase="Failed"), BY_IP, None, id="finished"),
        pytest.param(pod(ip=None), BY_IP, None, id="no address"),
        pytest.param(pod(labels={"app": "code"}), BY_IP, None, id="not selected"),
    ],
)
def test_only_a_selected_ready_pod_has_an_endpoint(policy, raw, template, expected):
    assert pod_endpoint(raw, policy(endpoint=template), SELECTOR) == expected


@pytest.mark.parametrize(
    ("selector", "expected"),
    [
        ({"namespace": "models", "service": "chat"}, "chat"),
        ({"service": "chat", "job": "vllm"}, "chat"),
        ({"service": "chat", "model_name": "a"}, None),
        ({"namespace": "other", "service": "chat"}, None),
        ({"job": "chat"}, None),
    ],
)
def test_a_selector_names_a_service_only_if_it_covers_all_its_pods(policy, selector, expected):
    assert service_name(policy(selector=selector)) == expected
