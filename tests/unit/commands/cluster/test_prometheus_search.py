"""Commands find and reach Prometheus through the API server."""

import pickle
from contextlib import closing
from dataclasses import replace

import pytest
from support.scripted_api import Answer

from lab.ports import free_port
from trimtab_common.deadline import Deadline
from trimtab_common.errors import ConfigError, TrimtabError, Unreachable
from trimtab_controller.commands.cluster.prometheus import reach_prometheus, reach_prometheus_for_policies
from trimtab_controller.observe.prometheus.client import PrometheusServer

URL = "http://prometheus.monitoring.svc:80"


@pytest.fixture(autouse=True)
def _without_dns(monkeypatch):
    monkeypatch.setattr("trimtab_controller.commands.cluster.prometheus.is_resolvable", lambda _host: False)


def answer_with(value, padding=""):
    result = [{"metric": {"padding": padding}, "value": [0, str(value)]}]
    return lambda _request: Answer(body={"status": "success", "data": {"resultType": "vector", "result": result}})


@pytest.fixture
def add_store(cluster, start_server):
    def add(namespace, servers, name="prometheus", *, image="quay.io/prometheus/prometheus:v3", port=9090, **options):
        server = start_server(answer_with(servers))
        cluster.add_pod(namespace, f"{name}-0", server.url, labels={"app": name}, port=port, image=image, **options)
        cluster.add_service(namespace, name, {"app": name}, 80)
        return server

    return add


def query(server):
    (series,) = server.instant_query("up", 0.0, Deadline.after(60.0)).series
    return series


def read(settings):
    patient = replace(settings, prometheus_timeout_seconds=60.0)
    with closing(PrometheusServer(settings.prometheus_url, patient)) as server:
        return query(server).value


def test_store_with_the_most_model_servers_is_read_and_named_with_the_context(settings, add_store, capsys):
    for namespace, servers in (("billing", 2), ("istio", 0), ("monitoring", 6)):
        add_store(namespace, servers)
    with reach_prometheus(settings, {}) as reached:
        assert (reached.prometheus_url, read(reached)) == (URL, 6)
    assert capsys.readouterr().err.splitlines() == [
        f"trimtab: using {URL} in context staging, with 6 model servers",
        "trimtab: also found http://prometheus.billing.svc:80, with 2 model servers; --prometheus-url chooses it",
    ]


def test_only_the_requested_namespaces_count(settings, add_store):
    store = add_store("monitoring", 6)
    with reach_prometheus(settings, {}, ["Models, vision"]):
        assert '{namespace=~"models|vision"}' in store.requests[0].query["query"]


@pytest.mark.parametrize(
    ("options", "path"),
    [
        pytest.param({"args": ["--web.external-url=https://a.example/b/", "--web.route-prefix=/"]}, "", id="no prefix"),
        pytest.param({"args": ["--web.external-url", "https://a.example/b/"]}, "/b", id="external URL"),
        pytest.param({"image": "mirror:5000/victoria-metrics@sha256:0", "port": 8428}, "", id="VictoriaMetrics"),
        pytest.param({"image": "victoriametrics/vmselect", "port": 8481}, "/select/0/prometheus", id="vmselect"),
        pytest.param({"image": "thanos/thanos:v1", "port": 10902, "args": ["query"]}, "", id="Thanos Query"),
    ],
)
def test_each_kind_of_store_is_read_under_its_path(settings, add_store, options, path):
    store = add_store("monitoring", 1, **options)
    with reach_prometheus(settings, {}) as reached:
        assert reached.prometheus_url == URL + path
    assert store.requests[0].path == f"{path}/api/v1/query"


@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"image": "quay.io/prometheus/alertmanager:v1"}, id="another program of the chart"),
        pytest.param({"image": "thanos/thanos:v1", "port": 10902, "args": ["store"]}, id="Thanos Store"),
        pytest.param({"port": 8080}, id="a sidecar's port"),
        pytest.param({"ready": False}, id="not ready"),
    ],
)
def test_what_is_no_store_gets_no_request(settings, add_store, options, capsys):
    other = add_store("monitoring", 1, **options)
    with reach_prometheus(settings, {}) as reached:
        assert reached is settings
    assert other.requests == []
    assert "found no ready Prometheus in context staging" in capsys.readouterr().err


def test_two_services_of_one_pod_are_one_store_and_the_headless_one_loses(settings, cluster, add_store):
    cluster.add_service("monitoring", "prometheus-operated", {"app": "prometheus"}, 9090, clusterIP="None")
    add_store("monitoring", 0)
    with reach_prometheus(settings, {}) as reached:
        assert reached.prometheus_url == URL


def test_several_stores_without_model_servers_are_listed(settings, add_store):
    add_store("billing", 0)
    add_store("monitoring", 0)
    with pytest.raises(ConfigError, match=rf"(?s)billing.*--prometheus-url={URL}"), reach_prometheus(settings, {}):
        pass


@pytest.mark.parametrize("name", ["prometheus_url", "prometheus_token_file", "prometheus_tenant"])
@pytest.mark.parametrize("way", ["flag", "variable"])
def test_stated_address_or_credential_turns_the_search_off(settings, cluster, add_store, monkeypatch, name, way):
    add_store("monitoring", 1)
    if way == "variable":
        monkeypatch.setenv(f"TRIMTAB_{name.upper()}", "stated")
    with reach_prometheus(settings, {name: "stated"} if way == "flag" else {}) as reached:
        assert reached is settings
    assert cluster.paths == []


def test_stated_timeout_leaves_the_search_on(settings, add_store):
    add_store("monitoring", 1)
    with reach_prometheus(settings, {"prometheus_timeout_seconds": "9"}) as reached:
        assert reached.prometheus_url == URL


def test_forward_on_localhost_wins(settings, cluster, add_store, start_server):
    add_store("monitoring", 6)
    local = replace(settings, prometheus_url=start_server(answer_with(1)).url)
    with reach_prometheus(local, {}) as reached:
        assert read(reached) == 1
    assert cluster.paths == []


def test_policies_without_signals_need_no_search(settings, cluster, tmp_path):
    spec = "{backlog: {celery: [celery]}, scaling: {scaleTargetRef: {name: w}, maxReplicas: 4}}"
    (tmp_path / "w.yaml").write_text(f"apiVersion: trimtab/v1\nkind: LoadPolicy\nmetadata: {{name: w}}\nspec: {spec}\n")
    with reach_prometheus_for_policies(replace(settings, policies=str(tmp_path)), {}):
        assert cluster.paths == []


def test_stated_service_gets_its_credentials_without_a_list_of_all_services(settings, cluster, add_store):
    store = add_store("monitoring", 3)
    cluster.denied.add("all/services")
    url = URL.replace("//", "//user:secret@")
    with reach_prometheus(replace(settings, prometheus_url=url), {"prometheus_url": url}) as reached:
        in_a_worker = pickle.loads(pickle.dumps(reached))
        with closing(PrometheusServer(URL, replace(in_a_worker, prometheus_timeout_seconds=60.0))) as server:
            server.reload_credentials()
            assert query(server).value == 3
    assert store.requests[0].headers["Authorization"] == "Basic dXNlcjpzZWNyZXQ="


@pytest.mark.parametrize(("url", "resolves"), [(URL, True), (URL.replace("http", "https"), False)], ids=["VPN", "TLS"])
def test_service_that_resolves_or_has_tls_is_not_forwarded(settings, cluster, monkeypatch, url, resolves):
    monkeypatch.setattr("trimtab_controller.commands.cluster.prometheus.is_resolvable", lambda _host: resolves)
    with reach_prometheus(replace(settings, prometheus_url=url), {"prometheus_url": url}) as reached:
        assert (reached.prometheus_url.forwarded_from, cluster.paths) == ("", [])


@pytest.mark.parametrize(
    ("denied", "permission"),
    [
        ("all/services", "list services in all namespaces"),
        ("pods", "list pods in namespace monitoring"),
        ("pods/portforward", "get and create pods/portforward in namespace monitoring"),
    ],
)
def test_missing_permission_is_named_with_the_flag(settings, cluster, add_store, capsys, denied, permission):
    add_store("monitoring", 1)
    cluster.denied.add(denied)
    with reach_prometheus(settings, {}) as reached:
        assert reached is settings
    (notice,) = capsys.readouterr().err.splitlines()
    assert permission in notice
    assert "--prometheus-url" in notice


@pytest.mark.parametrize(
    ("url", "cause"),
    [(URL.replace(":80", ":9090"), "has no port 9090; it has 80"), (URL.replace("monitoring", "other"), "not found")],
)
def test_mistyped_service_is_an_error_with_its_cause(settings, add_store, url, cause):
    add_store("monitoring", 1)
    stated = replace(settings, prometheus_url=url)
    with pytest.raises(TrimtabError, match=cause), reach_prometheus(stated, {"prometheus_url": url}):
        pass


def test_forward_follows_a_replaced_pod_and_names_the_cause_meanwhile(settings, cluster, add_store, start_server):
    add_store("monitoring", 1)
    with reach_prometheus(settings, {}) as reached:
        cluster.objects["pods"][0]["metadata"]["deletionTimestamp"] = "2027-01-02T00:00:00Z"
        with pytest.raises(Unreachable, match="has no ready pod") as failure:
            read(reached)
        assert failure.value.server_answered  # so that a long command keeps trying

        successor = start_server(answer_with(2))
        cluster.add_pod("monitoring", "next", successor.url, labels={"app": "prometheus"}, port=9090)
        assert read(reached) == 2


def test_store_whose_port_refuses_is_reported_and_another_is_used(settings, cluster, add_store, capsys):
    closed = f"http://127.0.0.1:{free_port()}"
    cluster.add_pod("billing", "p", closed, labels={"app": "p"}, port=9090, image="prometheus")
    cluster.add_service("billing", "prometheus", {"app": "p"}, 80)
    add_store("monitoring", 1)
    with reach_prometheus(settings, {}) as reached:
        assert reached.prometheus_url == URL
    assert "error forwarding port" in capsys.readouterr().err


def test_large_responses_arrive_whole_on_one_connection_despite_a_proxy(settings, add_store, monkeypatch):
    store = add_store("monitoring", 1)
    with reach_prometheus(settings, {}) as reached:
        monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{free_port()}")
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        store.handler = answer_with(1, "x" * 1_000_000)
        with closing(PrometheusServer(URL, replace(reached, prometheus_timeout_seconds=60.0))) as server:
            assert [len(query(server).labels["padding"]) for _ in range(2)] == [1_000_000] * 2
