"""Which pods are a policy's servers, through rollouts and outages, and how many of them are ready."""

import pytest

from lab.clock import VirtualClock
from lab.cluster.emulator.selectors import matches_fields, matches_labels
from trimtab_common.deadline import Deadline
from trimtab_common.errors import Denied, NotFound, Unreachable
from trimtab_controller.model.snapshot import Instance, Known, Published, Unknown
from trimtab_controller.observe.diagnosis.instance_warnings import describe_unscraped_pods, describe_unselected_pods
from trimtab_controller.observe.kubernetes.discovery import discover_pods
from trimtab_controller.observe.kubernetes.membership import Membership
from trimtab_controller.observe.kubernetes.pod_selectors import PodSelector
from trimtab_controller.observe.kubernetes.roster import collect_evidence, instance_names
from trimtab_controller.observe.kubernetes.view import KubeView
from trimtab_controller.observe.prometheus.promql import ScrapeInfo
from trimtab_controller.observe.prometheus.series_matching import PolicyMetrics

AT = 1_798_761_600.0
JUST_NOW = "2027-01-01T00:00:00Z"
LONG_AGO = "2026-12-01T00:00:00Z"
DOWN = PolicyMetrics(problem="connection refused")


def pod(name, kind="Deployment", *, ready=True, terminating=False, since=LONG_AGO, ip="10.0.0.1", service="svc"):
    """A pod as the API server lists it. Its name begins with that of its workload."""
    app = name.rpartition("-")[0]
    metadata = {"name": name, "uid": name, "labels": {"app": app, "service": service}}
    metadata["ownerReferences"] = [{"kind": kind, "name": app, "controller": True}]
    if kind == "Deployment":
        metadata["labels"]["pod-template-hash"] = "5d8"
        metadata["ownerReferences"] = [{"kind": "ReplicaSet", "name": f"{app}-5d8", "controller": True}]
    if terminating:
        metadata["deletionTimestamp"] = LONG_AGO
    conditions = [{"type": "Ready", "status": str(ready), "lastTransitionTime": since}]
    return {"metadata": metadata, "status": {"podIP": ip, "conditions": conditions}}


def scraped(*names, failing=(), **models):
    """Metrics with series of these instances, and targets that were never up. A model is given by workload."""
    values = {
        ScrapeInfo.NEWEST: dict.fromkeys(names, AT),
        ScrapeInfo.TARGET: dict.fromkeys(names, 1.0) | dict.fromkeys(failing, 0.0),
    }
    labels = {name: {"model_name": models.get(name.rpartition("-")[0], "m")} for name in names}
    return PolicyMetrics(values=values, labels=labels)


class Site:
    """A namespace, and one controller's memory of it. `selector` is the Service's, or None without permission."""

    def __init__(self, policy, selector=None):
        self.policy = policy
        self.selector = selector
        self.pods = []
        self.deleted = set()
        self.paths = []
        self.listed = set()
        self.membership = Membership()

    def get(self, path, *, query=None, **_):
        self.paths.append(path)
        if path.endswith("/services"):
            if self.selector is None:
                raise Denied("Kubernetes", "403")
            return {"items": [{"metadata": {"name": "svc"}, "spec": {"selector": self.selector}}]}
        if path.endswith("/scale"):
            name = path.split("/")[-2]
            if name in self.deleted:
                raise NotFound("Kubernetes", "404")
            return {"spec": {}, "status": {"selector": f"app={name}"}}
        if self.pods is None:
            raise Unreachable("Kubernetes", "refused")
        selector = query.get("labelSelector", "")
        labelled = (one for one in self.pods if matches_labels(selector, one["metadata"]["labels"]))
        items = [one for one in labelled if matches_fields(query["fieldSelector"], one)]
        self.listed |= {one["metadata"]["name"] for one in items}
        return {"items": items}

    def tick(self, metrics, *pods, ranked=()):
        """Return the names of the servers, as the observer chooses them."""
        self.pods = [pod("redis-0", service="redis", ip="10.0.9.9"), *pods]
        policy = self.policy
        view = self.membership.read_views(self, [policy], deadline())[0][policy.key]
        evidence = collect_evidence(policy, metrics, Published(1, 1, None, dict.fromkeys(ranked, 0.5)), AT)
        unlisted = self.membership.unlisted([policy], {policy.key: view}, {policy.key: evidence})
        view = discover_pods(self, unlisted, {policy.key: view}, deadline())[0].get(policy.key, view)
        self.membership.learn_scale_targets([policy], {policy.key: view})
        self.view = view
        self.roster = self.membership.select(policy, view, evidence)
        self.membership.remember(policy.key, self.roster, ())
        assert "redis-0" not in self.listed, "an unrelated pod was read"
        return sorted(one.name for one in self.roster.pods)

    def ready(self):
        return self.membership.read_ready(self, [self.policy], deadline())[self.policy.key]


def deadline():
    return Deadline.after(5, VirtualClock())


@pytest.fixture(params=[{"service": "svc"}, None], ids=["Service readable", "no permission for Services"])
def selector(request):
    return request.param


@pytest.fixture
def make(policy):
    def make_site(service_selector, *, scales=None, scaling=(), **spec):
        if scales:
            spec["scaling"] = {"scaleTargetRef": {"name": scales}, **dict(scaling)}
        return Site(policy(endpoint="http://{pod_ip}:8000", routing={}, **spec), service_selector)

    return make_site


SERVICE = {"service": "svc"}
either_policy = pytest.mark.parametrize("scales", [None, "llm"], ids=["without scaling", "with scaling"])


@either_policy
def test_a_rollout_is_followed_while_prometheus_is_down(make, selector, scales):
    site = make(selector, scales=scales)
    assert site.tick(scraped("llm-a"), pod("llm-a")) == ["llm-a"]
    assert (site.tick(DOWN), site.roster.is_complete, site.ready()) == ([], True, 0)
    assert site.tick(DOWN, pod("llm-b"), pod("llm-c", ready=False)) == ["llm-b", "llm-c"]
    assert (site.roster.is_complete, site.ready()) == (True, 1)


@either_policy
def test_a_controller_that_starts_while_prometheus_is_down_continues_from_the_ranking(make, selector, scales):
    site = make(selector, scales=scales)
    servers = site.tick(DOWN, pod("llm-a"), pod("llm-c"), pod("spare-a"), ranked=["llm-a", "llm-b", "spare-a"])
    assert (servers, site.roster.is_complete) == (["llm-a", "llm-c", "spare-a"], True)


def test_without_any_source_the_servers_are_unknown_and_not_zero(make):
    site = make(None)
    assert (site.tick(DOWN, pod("llm-a")), site.roster.is_complete, site.ready()) == ([], False, None)


def test_the_service_alone_is_enough_while_prometheus_is_down(make):
    assert make(SERVICE).tick(DOWN, pod("llm-a")) == ["llm-a"]


def test_a_service_of_the_same_name_that_leads_elsewhere_is_not_followed(make):
    site = make({"app": "proxy"})
    assert site.tick(scraped("llm-a"), pod("llm-a"), pod("proxy-a")) == ["llm-a"]
    assert site.tick(DOWN, pod("llm-b"), pod("proxy-a"), ranked=["llm-a"]) == ["llm-b"]


@either_policy
@pytest.mark.parametrize("metrics", [scraped("spare-a"), DOWN], ids=["Prometheus up", "Prometheus down"])
def test_a_second_deployment_serves_when_the_first_has_no_pods(make, selector, scales, metrics):
    site = make(selector, scales=scales)
    assert site.tick(scraped("llm-a", "spare-a"), pod("llm-a"), pod("spare-a")) == ["llm-a", "spare-a"]
    assert site.roster.others == ({"spare-a"} if scales else set())
    assert (site.tick(metrics, pod("spare-a")), site.ready()) == (["spare-a"], 1)


def test_a_second_deployment_serves_although_the_scaled_one_was_never_seen(make, selector):
    assert make(selector, scales="llm").tick(scraped("spare-a"), pod("spare-a")) == ["spare-a"]


def test_the_servers_are_known_after_the_scaled_deployment_is_deleted(make, selector):
    site = make(selector, scales="llm")
    site.tick(scraped("llm-a", "spare-a"), pod("llm-a"), pod("spare-a"))
    site.deleted.add("llm")
    assert (site.tick(DOWN, pod("spare-a")), site.roster.is_complete) == (["spare-a"], True)


@either_policy
@pytest.mark.parametrize("metrics", [scraped("llm-a"), DOWN], ids=["old series linger", "Prometheus down"])
def test_a_switch_of_the_services_selector_is_followed_at_once(make, scales, metrics):
    site = make({"app": "llm"}, scales=scales)
    assert site.tick(scraped("llm-a"), pod("llm-a"), pod("green-a")) == ["llm-a"]
    site.selector = {"app": "green"}
    assert site.tick(metrics, pod("llm-a"), pod("green-a")) == ["green-a"]
    notice = describe_unselected_pods(site.policy, site.view, site.roster)
    assert ("llm-a: Service svc does not select them" in notice) if scales else notice is None


@either_policy
def test_a_new_deployment_joins_after_its_first_scrape_or_while_prometheus_is_down(make, scales):
    site = make(SERVICE, scales=scales)
    assert site.tick(scraped("llm-a"), pod("llm-a"), pod("new-a", since=JUST_NOW)) == ["llm-a"]
    assert describe_unscraped_pods(site.policy, site.roster) is None
    assert site.tick(scraped("llm-a", "new-a"), pod("llm-a"), pod("new-a")) == ["llm-a", "new-a"]
    assert site.tick(DOWN, pod("llm-a"), pod("newer-a")) == ["llm-a", "newer-a"]


@pytest.mark.parametrize(
    ("leader", "worker"),
    [
        pytest.param(pod("llm-0"), pod("workers-1"), id="two Deployments"),
        pytest.param(pod("llm-0", "StatefulSet"), pod("llm-0-1", "StatefulSet"), id="LeaderWorkerSet"),
        pytest.param(pod("llm-0", "StatefulSet"), pod("llm-1", "StatefulSet"), id="one StatefulSet"),
        pytest.param(pod("llm-0", "RayCluster"), pod("llm-w", "RayCluster", since=JUST_NOW), id="RayCluster"),
    ],
)
def test_workers_that_were_never_up_are_no_servers_even_during_an_outage(make, selector, leader, worker):
    site = make(selector)
    name = worker["metadata"]["name"]
    assert site.tick(scraped("llm-0", failing=[name]), leader, worker, ranked=["llm-0", name]) == ["llm-0"]
    assert site.tick(DOWN, leader, worker) == ["llm-0"]
    assert site.tick(scraped(failing=["llm-0", name]), leader, worker) == ["llm-0"]


def test_ready_pods_that_are_left_out_for_lack_of_a_scrape_are_named(make, selector):
    site = make(selector)
    site.tick(scraped("llm-a", failing=["workers-a"]), pod("llm-a"), pod("workers-a"))
    assert "1 ready pods get no requests, such as workers-a" in describe_unscraped_pods(site.policy, site.roster)


@pytest.mark.parametrize("kind", ["Deployment", "StatefulSet"])
def test_a_new_ready_replica_serves_although_its_last_scrape_failed_while_it_was_loading(make, selector, kind):
    pods = pod("llm-0", kind), pod("llm-1", kind, since=JUST_NOW)
    assert make(selector).tick(scraped("llm-0", failing=["llm-1"]), *pods) == ["llm-0", "llm-1"]


def test_ready_replicas_stay_when_their_scrapes_fail(make, selector):
    pods = pod("llm-a"), pod("llm-b"), pod("llm-c")
    assert make(selector).tick(scraped("llm-a", failing=["llm-b", "llm-c"]), *pods) == ["llm-a", "llm-b", "llm-c"]


@either_policy
def test_all_pods_serve_when_no_scrape_has_ever_succeeded(make, selector, scales):
    metrics = scraped(failing=["llm-a", "llm-b"])
    assert make(selector, scales=scales).tick(metrics, pod("llm-a"), pod("llm-b")) == ["llm-a", "llm-b"]


def test_pods_that_cannot_be_scraped_serve_once_the_service_has_no_others(make):
    site = make(SERVICE)
    assert site.tick(scraped("llm-a", failing=["green-a"]), pod("llm-a"), pod("green-a")) == ["llm-a"]
    assert site.tick(scraped(failing=["green-a"]), pod("green-a")) == ["green-a"]


def test_a_selector_for_some_pods_of_a_deployment_gets_only_those(make):
    site = make(SERVICE, selector={"service": "svc", "zone": "a"})
    assert site.tick(scraped("llm-a"), pod("llm-a"), pod("llm-b")) == ["llm-a"]
    assert site.tick(DOWN, pod("llm-a"), pod("llm-b")) == ["llm-a"]


def test_another_models_pods_never_serve_a_scaled_policy(make, selector):
    site = make(selector, scales="llm")
    assert site.tick(scraped("llm-a", "code-a", code="n"), pod("llm-a"), pod("code-a")) == ["llm-a"]
    assert site.tick(scraped("code-a", code="n"), pod("code-a")) == []
    assert site.tick(DOWN, pod("code-b")) == []


def test_other_pods_wait_while_the_scaled_workload_is_ready_but_its_model_is_unknown(make, selector):
    assert make(selector, scales="llm").tick(scraped("code-a"), pod("llm-a"), pod("code-a")) == ["llm-a"]


@pytest.mark.parametrize("metrics", [scraped("code-a"), DOWN], ids=["Prometheus up", "Prometheus down"])
def test_unknown_pods_do_not_stand_in_for_a_workload_that_is_scaled_to_zero(make, metrics):
    site = make(SERVICE, scales="llm", scaling={"minReplicas": 0, "idleAfter": "5m"})
    assert site.tick(metrics, pod("code-a")) == []


def test_a_workload_that_another_policy_scales_is_left_to_it_even_while_its_pods_are_unknown(make, policy, selector):
    site = make(selector, scales="llm")
    other = policy("other", scaling={"scaleTargetRef": {"name": "spare"}})
    site.membership.learn_scale_targets([other], {other.key: KubeView(pods=Unknown("timed out"), selected=True)})
    assert site.tick(scraped("llm-a", "spare-a"), pod("llm-a"), pod("spare-a")) == ["llm-a"]


@either_policy
def test_instances_that_are_named_by_address_follow_a_rollout_without_prometheus(make, selector, scales):
    site = make(selector, scales=scales, key="instance")
    pods = pod("llm-a"), pod("spare-a", ip="10.0.0.2")
    assert site.tick(scraped("10.0.0.1:80", "10.0.0.2:80"), *pods) == ["llm-a", "spare-a"]
    site.tick(DOWN, pod("llm-b", ip="10.0.0.3"), pod("spare-b", ip="fd00::4"))
    assert site.roster.is_complete
    assert instance_names(site.policy, site.roster, ()) == {"10.0.0.3:80", "[fd00::4]:80"}


def test_no_hpa_and_no_other_pods_are_read_between_ticks_if_the_service_selects_the_workload(make):
    site = make({"app": "llm"}, scales="llm")
    site.tick(scraped("llm-a", "llm-gone"), pod("llm-a"), pod("llm-b", terminating=True))
    assert [path.rpartition("/")[2] for path in site.paths] == ["scale", "pods", "services"]
    assert site.ready() == 1


def test_the_ready_count_is_unknown_while_pods_cannot_be_listed(make, selector):
    site = make(selector, scales="llm")
    site.tick(scraped("llm-a"), pod("llm-a"))
    site.pods = None
    assert site.ready() is None


def test_the_servers_are_unknown_if_only_the_scaled_workloads_pods_can_be_listed(make):
    view = KubeView(pods=Known(()), selected=True, related_pods=Unknown("403"))
    assert Membership().select(make(None, scales="llm").policy, view) is None


def test_a_ready_pod_whose_server_is_asleep_is_not_counted_until_it_wakes(make, selector):
    site = make(selector)
    site.tick(scraped("llm-a", "llm-b"), pod("llm-a"), pod("llm-b"))
    site.membership.remember(site.policy.key, site.roster, [Instance("llm-a", None, {}, ready=False, uid="llm-a")])
    assert site.ready() == 1
    site.membership.remember(site.policy.key, site.roster, [Instance("llm-a", None, {}, ready=True, uid="llm-a")])
    assert site.ready() == 2


def test_without_a_service_one_lookup_finds_a_workload_and_later_ticks_list_it_by_its_selector(make):
    site = make(None)
    pods = pod("llm-a"), pod("llm-b"), pod("llm-c")
    for expected in (["services", "pods", "scale", "pods"], ["services", "pods"]):
        site.paths.clear()
        assert site.tick(scraped("llm-a", "llm-b", "llm-c"), *pods) == ["llm-a", "llm-b", "llm-c"]
        assert [path.rpartition("/")[2] for path in site.paths] == expected


@pytest.mark.parametrize(
    ("service", "scales", "server", "watched"),
    [
        pytest.param(SERVICE, "llm", pod("llm-a"), PodSelector("service=svc"), id="Service"),
        pytest.param(None, "llm", pod("llm-a"), PodSelector("app=llm"), id="scaled workload"),
        pytest.param(None, None, pod("llm-a"), PodSelector("app=llm"), id="discovered Deployment"),
        pytest.param(None, None, pod("llm-a", "RayCluster"), PodSelector("app=llm,service=svc"), id="another kind"),
        pytest.param(
            None,
            None,
            pod("llm-a") | {"metadata": {"name": "llm-a", "labels": {}}},
            PodSelector(fields="metadata.name=llm-a"),
            id="no labels",
        ),
    ],
)
def test_only_the_possible_servers_are_watched(make, service, scales, server, watched):
    site = make(service, scales=scales)
    assert site.tick(scraped("llm-a"), server) == ["llm-a"]
    assert (site.roster.candidate_selectors(), site.ready()) == ({watched}, 1)


def test_a_label_that_is_not_a_pod_name_never_reaches_a_field_selector(make):
    site = make(None)
    site.tick(scraped("a,status.phase!=x"))
    assert [path.rpartition("/")[2] for path in site.paths] == ["services"]
