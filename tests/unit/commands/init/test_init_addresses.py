"""`trimtab init` installs the Prometheus and the Redis that it has read or been given, and does not guess."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from trimtab_common.errors import ConfigError, DependencyError
from trimtab_common.policy.presets import load_preset
from trimtab_common.settings import Settings
from trimtab_controller.commands.init import addresses
from trimtab_controller.commands.init.discovery import DiscoveredService, ModelServer
from trimtab_controller.commands.init.installation import plan_installation
from trimtab_controller.observe.kubernetes.cluster_inventory import ClusterInventory, ServicePort

SERVER = ModelServer(load_preset("vllm"), {"namespace": "models", "service": "llm", "pod": "p"}, 15.0)
FLEET = [DiscoveredService("models", "llm", SERVER, 1, "pod", "http://{pod_ip}:8000", None, None, ())]
KUBECOST = ServicePort("kubecost", "kubecost-prometheus-server", 80)
STACK = ServicePort("monitoring", "kps-prometheus", 9090)
OPERATED = ServicePort("monitoring", "prometheus-operated", 9090)
STACK_URL = "http://kps-prometheus.monitoring:9090"


@pytest.fixture
def choose_prometheus(monkeypatch):
    def choose(answers, **flags):
        """`answers` says whether each Service has the servers' series, or None if it cannot be reached."""
        by_url = {f"http://{port.service}.{port.namespace}.svc:{port.port}": has for port, has in answers.items()}

        class Store:
            timeout_seconds = 1.0

            def __init__(self, url, settings):
                assert settings == Settings(), "a credential would go to a guessed address"
                self.has_series = by_url[url]

            def instant_query(self, query, *_):
                assert 'count(vllm:num_requests_running{namespace="models",service="llm"})' in query
                if self.has_series is None:
                    raise DependencyError("Prometheus", "refused")
                return SimpleNamespace(series=[1] * self.has_series)

            def close(self):
                pass

        monkeypatch.setattr(addresses, "connect_cluster", lambda _settings: nullcontext("api"))
        monkeypatch.setattr(addresses, "find_pod", lambda _kube, url: url)
        monkeypatch.setattr(addresses, "check_forward", lambda *_: None)
        monkeypatch.setattr(addresses, "forward_port", lambda _kube, find: nullcontext(find()))
        monkeypatch.setattr(addresses, "PrometheusServer", Store)
        return addresses.choose_prometheus(Settings.load(flags, {}), ClusterInventory(ports=[*answers]), FLEET, [])

    return choose


@pytest.mark.parametrize(
    "answers",
    [
        pytest.param({KUBECOST: False, STACK: True, OPERATED: True}, id="the one with the series"),
        pytest.param({KUBECOST: None, STACK: True}, id="another is unreachable"),
        pytest.param({KUBECOST: False, STACK: None}, id="the others lack the series"),
        pytest.param({STACK: None, OPERATED: None}, id="one store with two Services"),
    ],
)
def test_a_forward_on_localhost_is_traced_to_its_service(choose_prometheus, answers):
    assert choose_prometheus(answers, prometheus_tenant="red") == STACK_URL


@pytest.mark.parametrize("answer", [True, None], ids=["both have the series", "neither can be asked"])
def test_several_possible_stores_are_listed(choose_prometheus, answer):
    with pytest.raises(ConfigError, match=r"server\.kubecost\.svc:80\n  --prometheus-url=http://kps-prometheus\."):
        choose_prometheus({KUBECOST: answer, STACK: answer})


def test_the_only_prometheus_is_not_installed_if_another_store_was_read(choose_prometheus):
    with pytest.raises(ConfigError, match="kubecost/kubecost-prometheus-server does not"):
        choose_prometheus({KUBECOST: False})


def test_an_address_in_the_cluster_is_installed_as_it_is(choose_prometheus):
    url = "http://mimir.metrics.svc:8080/prometheus"
    assert choose_prometheus({KUBECOST: True}, prometheus_url=url) == url


def choose_redis(names, **flags):
    cluster = ClusterInventory(ports=[ServicePort(*name.split("/"), 6379) for name in names])
    return addresses.choose_redis(Settings.load(flags, {}), cluster, ["models"], [], is_broker=False)


@pytest.mark.parametrize(
    ("names", "given", "url"),
    [
        pytest.param(["argocd/redis", "models/redis"], None, "redis://redis.models:6379/0", id="beside the servers"),
        pytest.param(["argocd/redis", "models/trimtab-redis"], None, None, id="none of the user's"),
        pytest.param(["models/a", "models/b"], "redis://b.models/1", "redis://b.models/1", id="given"),
        pytest.param(["models/a", "models/b"], "redis://trimtab-redis:6379/0", None, id="its own is asked for"),
    ],
)
def test_the_redis_is_the_given_one_or_the_only_one(names, given, url):
    assert choose_redis(names, redis_url=given) == url


def test_several_possible_redis_servers_are_listed():
    with pytest.raises(ConfigError, match=r"(?s)//a\.models:6379/0.*//b\.models:6379/0.*//trimtab-redis:"):
        choose_redis(["models/a", "models/b"])


def test_the_tenant_is_installed_and_a_password_is_not(tmp_path):
    settings = Settings.load({"prometheus_url": "http://me:hunter2@mimir/", "prometheus_tenant": "red"}, {})
    problems = []
    installation = plan_installation(settings, tmp_path, ClusterInventory(), FLEET, problems, image="")
    assert 'TRIMTAB_PROMETHEUS_TENANT, value: "red"' in installation.files["kustomization.yaml"]
    assert "hunter2" not in f"{installation}{problems}"
    assert "credentials and certificates are not installed" in problems[0]
