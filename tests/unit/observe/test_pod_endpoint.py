"""A pod's endpoint follows from the pod and the policy, without any metric."""

import pytest

from trimtab_common.endpoints import render_pod_endpoint, service_name

BY_IP = "http://{pod_ip}:8000"


@pytest.mark.parametrize(
    ("ip", "template", "expected"),
    [
        pytest.param("10.0.0.1", BY_IP, "http://10.0.0.1:8000", id="IPv4"),
        pytest.param("fd00::2", BY_IP, "http://[fd00::2]:8000", id="IPv6"),
        pytest.param("10.0.0.1", "http://{pod}.{service}:80", "http://chat-0.svc:80", id="DNS name"),
        pytest.param("10.0.0.1", "http://{instance}", None, id="needs a label of Prometheus"),
    ],
)
def test_a_pods_endpoint_follows_from_its_name_and_address(policy, ip, template, expected):
    assert render_pod_endpoint(policy(endpoint=template), "chat-0", ip) == expected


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
