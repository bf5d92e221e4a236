"""Instance discovery and endpoint validation: pods are trusted, metric labels are not."""

import pytest

from trimtab_common.kubernetes.pods import Pod, parse_pod
from trimtab_controller.model.snapshot import Known, Unknown
from trimtab_controller.observe.diagnosis.instance_warnings import warn_disallowed_addresses, warn_unrouted_pods
from trimtab_controller.observe.kubernetes.view import KubeView
from trimtab_controller.observe.observer import build_instances
from trimtab_controller.observe.prometheus.promql import ScrapeInfo
from trimtab_controller.observe.prometheus.series_matching import PolicyMetrics

AT = 1_790_000_000.0


def pod(name, ip):
    return Pod(name=name, uid=name, ip=ip, ready=True, terminating=False, workload=f"Deployment/{name}")


PODS = Known((pod("p1", "10.0.0.1"), pod("p2", "fd00::2")))


def seen(policy, pods, *labels, **instances):
    """(endpoint by instance, what is said of the others)."""
    made = policy(**instances)
    key = made.spec.instances.key
    metrics = PolicyMetrics(
        values={ScrapeInfo.TARGET: {each[key]: 1.0 for each in labels}}, labels={each[key]: each for each in labels}
    )
    found = build_instances(made, (), metrics, KubeView(pods=pods), AT)
    return {instance.name: instance.endpoint for instance in found}, warn_disallowed_addresses(made, metrics, found)


@pytest.mark.parametrize(
    ("instance", "expected"),
    [
        pytest.param("10.0.0.1:80", {"10.0.0.1:80": "http://10.0.0.1:80"}, id="pod"),
        pytest.param("[fd00::2]:80", {"[fd00::2]:80": "http://[fd00::2]:80"}, id="pod with IPv6"),
        pytest.param("10.0.0.9:80", {}, id="another address"),
        pytest.param("evil.example:80", {}, id="another host"),
        pytest.param("10.0.0.1:80@evil.example", {}, id="user"),
        pytest.param("10.0.0.1/x?y=", {}, id="path"),
        pytest.param("10.0.0.1.evil.example:80", {}, id="a name that begins like a pod"),
    ],
)
def test_instance_keyed_by_address_must_match_a_pod(policy, instance, expected):
    found, left = seen(policy, PODS, {"instance": instance}, key="instance", endpoint="http://{instance}")
    assert found == expected
    assert (left is None) == bool(expected)


def test_label_cannot_redirect_an_endpoint_away_from_its_pod(policy):
    own, foreign = {"pod": "p1", "instance": "10.0.0.1:80"}, {"pod": "p2", "instance": "evil.example:80"}
    found, _ = seen(policy, PODS, own, foreign, endpoint="http://{instance}")
    assert found == {"p1": "http://10.0.0.1:80", "p2": None}


def test_no_new_address_is_accepted_while_kubernetes_is_down(policy):
    found, _ = seen(policy, Unknown("away"), {"instance": "10.0.0.1:80"}, key="instance", endpoint="http://{instance}")
    assert found == {"10.0.0.1:80": None}


def test_endpoint_may_be_a_dns_name_built_from_the_pod_name(policy):
    found, _ = seen(policy, PODS, {"pod": "p1"}, endpoint="http://{pod}.svc:80")
    assert found == {"p1": "http://p1.svc:80"}


ALL = {"selector": {"namespace": "models"}}
SCALED = {"scaling": {"scaleTargetRef": {"name": "embed"}}, "routing": {}}


@pytest.mark.parametrize(
    ("age", "spec", "told"),
    [
        pytest.param(10.0, {**ALL, **SCALED}, True, id="another service's, perhaps"),
        pytest.param(40.0, {**ALL, **SCALED}, False, id="just gone"),
        pytest.param(10.0, SCALED, False, id="behind the same Service"),
        pytest.param(10.0, {**ALL, "scaling": SCALED["scaling"]}, False, id="nobody routes"),
        pytest.param(10.0, {**ALL, "routing": {}}, False, id="all pods are served"),
    ],
)
def test_pods_that_may_belong_to_another_service_are_reported(policy, age, spec, told):
    metrics = PolicyMetrics(values={ScrapeInfo.NEWEST: {"p1": AT - 5.0, "canary-1": AT - age}})
    said = warn_unrouted_pods(policy(**spec), metrics, KubeView(pods=PODS, selected=True), AT)
    assert (said is not None) == told
    assert not told or "canary-1: they are not of Deployment embed" in said


@pytest.mark.parametrize(
    ("labels", "revision"),
    [
        pytest.param({"pod-template-hash": "a"}, "a", id="Deployment"),
        pytest.param({"controller-revision-hash": "a"}, "a", id="StatefulSet"),
        pytest.param({"rollouts-pod-template-hash": "a"}, "a", id="Argo Rollout"),
        pytest.param(
            {"controller-revision-hash": "b", "leaderworkerset.sigs.k8s.io/template-revision-hash": "a"},
            "a",
            id="LeaderWorkerSet",
        ),
        pytest.param({"app": "a", "pod-template-hash": ""}, None, id="bare pod"),
    ],
)
def test_instance_has_the_revision_of_its_pods_template(policy, labels, revision):
    document = {"metadata": {"name": "p1", "uid": "u1", "labels": labels}, "status": {"podIP": "10.0.0.1"}}
    metrics = PolicyMetrics(values={ScrapeInfo.TARGET: {"p1": 1.0}})
    (instance,) = build_instances(policy(), (), metrics, KubeView(pods=Known((parse_pod(document),))), AT)
    assert instance.revision == revision


def cpu(**cores):
    return {"name": "model", "resources": {kind: {"cpu": value} for kind, value in cores.items()}}


@pytest.mark.parametrize(
    ("spec", "statuses", "cores"),
    [
        pytest.param({"containers": [cpu()]}, [], None, id="none"),
        pytest.param({"containers": [cpu(requests="500m")]}, [], 0.5, id="a request"),
        pytest.param({"containers": [cpu(requests="1", limits="4")]}, [cpu()], 4.0, id="a limit"),
        pytest.param({"containers": [cpu(limits="8")]}, [cpu(limits="4")], 4.0, id="a pending resize"),
        pytest.param({"containers": [cpu(requests="1")], **cpu(limits="6")}, [], 6.0, id="the pod's own limit"),
    ],
)
def test_a_pods_cpu_is_read_and_leaves_its_revision_alone(policy, spec, statuses, cores):
    metadata = {"name": "p1", "uid": "u1", "labels": {"pod-template-hash": "a"}}
    document = {"metadata": metadata, "spec": spec, "status": {"podIP": "10.0.0.1", "containerStatuses": statuses}}
    metrics = PolicyMetrics(values={ScrapeInfo.TARGET: {"p1": 1.0}})
    (instance,) = build_instances(policy(), (), metrics, KubeView(pods=Known((parse_pod(document),))), AT)
    assert (instance.revision, instance.cpu_cores) == ("a", cores)
